"""A request after a pause in the client succeeds, and no write is sent twice."""

from __future__ import annotations

import socket
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread

import pytest

from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import MAX_IDLE_SECONDS, ApiClient, ClientCredentials
from rmctl.cli.errors import Unreachable
from rmctl.cli.server.composition import _config
from rmctl.resources.version import VERSION
from tests.support.lan import a_certificate
from tests.support.waiting import until

RESPONSE = b"HTTP/1.1 200 OK\r\nRmctl-Version: %s\r\nContent-Length: 2\r\n\r\n{}" % VERSION.encode()
WRITES = ("POST", "PUT", "PATCH", "DELETE")


class Server:
    """Serves one connection at a time. `requests` holds each request's connection number and method."""

    def __init__(self, scheme: str, directory: Path) -> None:
        self.time = 1000.0
        self.requests: list[tuple[int, str]] = []
        self.closed = 0
        self.closes_on_next_request = False
        self._context, authority = None, None
        if scheme == "unix":
            self.listener = socket.create_server(str(directory / "sock"), family=socket.AF_UNIX)
            address = ServerAddress(scheme, str(directory / "sock"))
        else:
            self.listener = socket.create_server(("127.0.0.1", 0))
            address = ServerAddress(scheme, "localhost", self.listener.getsockname()[1])
        if scheme == "https":
            authority = directory / "server.pem"
            authority.write_text("".join(a_certificate("localhost")))
            self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self._context.load_cert_chain(authority)
        self.client = ApiClient(
            address, ClientCredentials(authority=authority and str(authority)), now=lambda: self.time
        )
        Thread(target=self._accept, daemon=True).start()

    def close_idle_connection(self) -> None:
        socket.socket.shutdown(self._connection, socket.SHUT_RDWR)
        until(lambda: self.closed)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                plain, _ = self.listener.accept()
                self._connection = self._context.wrap_socket(plain, server_side=True) if self._context else plain
                with suppress(OSError), self._connection:
                    self._serve()
                self.closed += 1

    def _serve(self) -> None:
        while request := self._connection.recv(65536):
            self.requests.append((self.closed, request.split()[0].decode()))
            if self.closes_on_next_request:
                self.closes_on_next_request = False
                return
            self._connection.sendall(RESPONSE)


@pytest.fixture(params=["unix", "http", "https"])
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    """The client has an open connection, on which it has sent one GET."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory:
        server = Server(request.param, Path(directory))
        with server.listener, closing(server.client):
            server.client.get("/")
            yield server
            server.listener.shutdown(socket.SHUT_RDWR)


def test_requests_without_a_pause_share_a_connection(server: Server) -> None:
    for method in WRITES:
        server.time += 1
        server.client.send(method, "/")
    assert server.requests == [(0, method) for method in ("GET", *WRITES)]


@pytest.mark.parametrize("method", ["POST", "DELETE"])
def test_a_write_is_not_sent_on_a_connection_that_the_server_has_closed(server: Server, method: str) -> None:
    server.close_idle_connection()
    assert server.client.send(method, "/") == {}
    assert server.requests == [(0, "GET"), (1, method)]


@pytest.mark.parametrize("seconds", [4.99, 65, -3600])
def test_a_pause_ends_a_connection_that_the_server_may_be_about_to_close(server: Server, seconds: float) -> None:
    server.time += seconds
    assert server.client.send("POST", "/") == {}
    assert server.requests == [(0, "GET"), (1, "POST")]


def test_the_server_keeps_a_connection_for_longer_than_the_client_reuses_it() -> None:
    assert _config(object(), None).timeout_keep_alive >= 2 * MAX_IDLE_SECONDS


@pytest.mark.parametrize("method", WRITES)
def test_a_write_without_a_response_is_not_sent_again(server: Server, method: str) -> None:
    server.closes_on_next_request = True
    with pytest.raises(Unreachable, match="was lost before the server responded"):
        server.client.send(method, "/")
    server.client.get("/")
    assert server.requests == [(0, "GET"), (0, method), (1, "GET")]


def test_a_read_without_a_response_is_sent_again(server: Server) -> None:
    server.closes_on_next_request = True
    assert server.client.get("/") == {}
    assert server.requests == [(0, "GET"), (0, "GET"), (1, "GET")]
