"""A client with several addresses uses a server that is ready, and repeats only reads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from threading import Thread

import pytest

from rmctl.cli.client.transport.address import ServerAddress, parse_addresses
from rmctl.cli.client.transport.http import ApiClient, ClientCredentials
from rmctl.cli.errors import Unreachable, UsageError


@contextmanager
def a_server(path: Path, *, is_ready: bool = True, dies: bool = False) -> Iterator[list[str]]:
    """Yield the methods of the requests other than health checks. With `dies`, it exits during the first one."""
    methods: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def respond(self) -> None:
            if self.path not in ("/readyz", "/livez"):
                methods.append(self.command)
            if dies and methods:
                self.close_connection = True
                return
            self.send_response_only(200 if is_ready or self.path != "/readyz" else 503)
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_GET = do_HEAD = do_POST = respond  # noqa: N815

    with ThreadingUnixStreamServer(str(path), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield methods
        finally:
            server.shutdown()


def a_client(directory: Path) -> closing[ApiClient]:
    return closing(ApiClient(parse_addresses(f"unix:{directory}/absent,unix:{directory}/a,unix:{directory}/b")))


@pytest.mark.parametrize(("is_ready", "expected"), [(True, ([], ["POST"])), (False, (["POST"], []))])
def test_an_unready_server_is_used_only_if_none_is_ready(tmp_path: Path, is_ready: bool, expected) -> None:
    with (
        a_server(tmp_path / "a", is_ready=False) as first,
        a_server(tmp_path / "b", is_ready=is_ready) as second,
        a_client(tmp_path) as client,
    ):
        client.send("POST", "/x")
    assert (first, second) == expected


def test_a_read_is_repeated_on_the_next_server(tmp_path: Path) -> None:
    with a_server(tmp_path / "a", dies=True) as first, a_server(tmp_path / "b") as second, a_client(tmp_path) as client:
        client.get("/x")
    assert (first, second) == (["GET"], ["GET"])


def test_a_write_that_may_have_been_applied_is_not_repeated(tmp_path: Path) -> None:
    with (
        a_server(tmp_path / "a", dies=True) as first,
        a_server(tmp_path / "b") as second,
        a_client(tmp_path) as client,
        pytest.raises(Unreachable),
    ):
        client.send("POST", "/x")
    assert (first, second) == (["POST"], [])


def test_the_error_names_every_address(tmp_path: Path) -> None:
    with a_client(tmp_path) as client, pytest.raises(Unreachable) as raised:
        client.get("/x")
    assert raised.value.message.count(str(tmp_path)) == 3


def test_a_list_is_parsed_and_a_socket_path_may_contain_commas() -> None:
    assert parse_addresses("https://one:7443, two:7443") == [
        ServerAddress("https", name, 7443) for name in ("one", "two")
    ]
    assert parse_addresses("unix:/a,b/rmctl.sock") == [ServerAddress("unix", "/a,b/rmctl.sock")]
    with pytest.raises(UsageError, match='"two"'):
        parse_addresses("one:7443,two")


@pytest.mark.parametrize(
    ("host", "scheme"),
    [("127.example.com", "https"), ("127.0.0.1.example.com", "https"), ("127.0.0.2", "http"), ("[::1]", "http")],
)
def test_only_a_loopback_address_implies_plain_http(host: str, scheme: str) -> None:
    assert parse_addresses(f"{host}:7443") == [ServerAddress(scheme, host, 7443)]


@pytest.mark.parametrize("host", ["192.0.2.1", "127.invalid", "[2001:db8::1]"])
def test_plain_http_to_another_host_is_refused_before_connecting(host: str, monkeypatch) -> None:
    monkeypatch.setattr("socket.create_connection", lambda *_: pytest.fail("the client has connected"))
    client = ApiClient(parse_addresses(f"http://{host}:7555"), ClientCredentials(token="t0ken"))
    with pytest.raises(UsageError, match="only on loopback") as raised:
        client.get("/x")
    assert f"https://{host}:7555" in raised.value.hint
