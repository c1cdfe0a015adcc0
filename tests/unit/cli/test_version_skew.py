"""A client that is newer than its server."""

from __future__ import annotations

import pytest

from rmctl.cli.client.transport.address import parse_address
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.errors import Unreachable
from rmctl.resources.version import MIN_VERSION, VERSION
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Response, status


@pytest.mark.parametrize(
    ("version", "response", "is_named"),
    [
        (MIN_VERSION, status(400, "BadRequest", "unknown field projects"), True),
        (MIN_VERSION, status(404, "NotFound", "path not found: /a"), True),
        (MIN_VERSION, status(404, "NotFound", "pool/a not found"), False),
        (VERSION, status(400, "BadRequest", "unknown field projects"), False),
    ],
)
def test_an_older_server_is_named_if_it_lacks_a_field_or_route(
    api: FakeApi, rmctl: Rmctl, version: str, response: Response, is_named: bool
) -> None:
    api.version = version
    api.on("GET pools", response)
    hint = f"the server has version {version} and this client has {VERSION}; if this is a newer feature, upgrade"
    assert (hint in rmctl("get", "pools").err) is is_named


@pytest.mark.parametrize("command", ["get pools", "delete pool/a", "run --detach --pool a -- true", "node token a"])
def test_a_server_below_the_floor_is_refused_before_any_write(api: FakeApi, rmctl: Rmctl, command: str) -> None:
    api.version = "0.6.0"
    result = rmctl(*command.split())
    assert result.code == 4
    assert "has version 0.6.0" in result.err
    assert "rmctl setup" in result.err
    assert {request.method for request in api.requests} <= {"GET"}


def test_a_client_refuses_every_write_until_its_server_is_upgraded(api: FakeApi) -> None:
    api.version = "0.6.0"
    api.on("POST /a", Response({}))
    client = ApiClient(parse_address(api.address))
    with pytest.raises(Unreachable):
        client.send("POST", "/a")
    with pytest.raises(Unreachable):
        client.upgrade("/a", {}, "stream")
    assert api.requests == []

    api.version = MIN_VERSION
    assert client.send("POST", "/a") == {}
    client.close()


def test_only_a_command_that_begins_with_a_write_asks_for_the_version(
    api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    heads: list[str] = []
    head = ApiClient.head

    def counted(client: ApiClient, path: str) -> object:
        heads.append(path)
        return head(client, path)

    monkeypatch.setattr(ApiClient, "head", counted)
    api.on("GET /a", Response({}))
    api.on("POST /a", Response({}))
    for first, expected in (("GET", 0), ("POST", 1)):
        client = ApiClient(parse_address(api.address))
        for method in (first, "POST", "POST"):
            client.send(method, "/a")
        client.close()
        assert len(heads) == expected
