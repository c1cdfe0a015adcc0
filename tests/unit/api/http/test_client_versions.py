"""The server names its version, and refuses rmctl clients that are too old."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.api.http.services import ServerInfo
from rmctl.resources.version import MIN_VERSION, VERSION
from tests.support.http_serving import API, ApiServer, serving


@pytest.fixture(scope="module")
def served() -> Iterator[ApiServer]:
    with serving(server=ServerInfo(VERSION, 1, "/data", 0.0, commit="0123456789ab-dirty")) as running:
        yield running


@pytest.mark.parametrize("client", ["rmctl/0.1.0", "rmctl/0.6.0", "rmctl/0.6.12"])
def test_an_old_client_can_only_read_the_version(served: ApiServer, client: str) -> None:
    refused = served.client.get(f"{API}/pools", headers={"User-Agent": client})
    assert (refused.status_code, refused.json()["reason"]) == (400, "ClientTooOld")
    assert refused.headers["Rmctl-Version"] == VERSION
    version = served.client.get("/version", headers={"User-Agent": client}).json()
    assert [version[field] for field in ("rmctl", "gitCommit", "gitTreeState")] == [VERSION, "0123456789ab", "dirty"]


@pytest.mark.parametrize(
    "client", [f"rmctl/{MIN_VERSION}", "rmctl/0.10.0", "rmctl", "rmctl/exporter", "rmctl-exporter/0.1.0", "curl/0.1.0"]
)
def test_newer_clients_and_other_programs_are_served(served: ApiServer, client: str) -> None:
    assert served.client.get(f"{API}/pools", headers={"User-Agent": client}).status_code == 200
