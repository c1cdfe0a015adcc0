"""A client that is newer than its server."""

from __future__ import annotations

import pytest

from rmctl.resources.version import VERSION
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Request, Response, status

HINT = f"the server has version 0.1.0 and this client has {VERSION}; if this is a newer feature, upgrade the server"


def of_version(version: str, response: Response) -> Response:
    return Response(response.body, response.code, {"Rmctl-Version": version})


def create_as_first_release(request: Request) -> Response:
    fields = [
        f"spec.jobs[0].{name}" for name in ("runToCompletion", "tasks") if name in request.body["spec"]["jobs"][0]
    ]
    causes = [{"reason": "FieldValueUnknown", "field": field, "message": f"unknown field {field}"} for field in fields]
    return of_version("0.1.0", status(422, "Invalid", "invalid", causes=causes) if causes else Response({}, 201))


def test_run_omits_an_optional_field_but_not_one_that_the_user_asked_for(api: FakeApi, rmctl: Rmctl) -> None:
    api.on("POST bundles", create_as_first_release)
    run = ("run", "--detach", "--pool", "default", "--name", "a")
    assert rmctl(*run, "--", "true").code == 0
    result = rmctl(*run, "--array", "1-2", "--", "true")
    assert (result.code, "runToCompletion" in result.err) == (2, False)
    assert "unknown field spec.jobs[0].tasks" in result.err
    assert HINT in result.err


@pytest.mark.parametrize(
    ("version", "response", "is_named"),
    [
        ("0.1.0", status(400, "BadRequest", "unknown field projects"), True),
        ("0.1.0", status(404, "NotFound", "there is nothing at this path"), True),
        ("0.2.0", status(404, "NotFound", "path not found: /a"), True),
        ("0.1.0", status(404, "NotFound", "pool/a not found"), False),
        (VERSION, status(400, "BadRequest", "unknown field projects"), False),
    ],
)
def test_an_older_server_is_named_if_it_lacks_a_field_or_route(
    api: FakeApi, rmctl: Rmctl, version: str, response: Response, is_named: bool
) -> None:
    api.on("GET pools", of_version(version, response))
    assert ("upgrade the server" in rmctl("get", "pools").err) is is_named
