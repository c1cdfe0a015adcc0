"""An HTTP client for TCP and Unix sockets that enforces a deadline on the whole call.

Every container's runner process loads this module, so it uses only the standard library.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from http.client import HTTPS_PORT, HTTPConnection
from pathlib import Path
from typing import Any, cast


class Deadline:
    """The deadline of the current call."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._at: float | None = None
        self._idle_seconds = 0.0

    def start(self, seconds: float, idle_seconds: float | None = None) -> None:
        """Set the deadline. `idle_seconds` additionally limits each individual read."""
        self._at, self._idle_seconds = self._now() + seconds, idle_seconds or seconds

    def clear(self) -> None:
        self._at = None

    def next_timeout(self) -> float | None:
        """Return the timeout for the next socket operation. Raises TimeoutError if the deadline has passed."""
        if self._at is None:
            return None
        remaining = self._at - self._now()
        if remaining <= 0:
            raise TimeoutError
        return min(remaining, self._idle_seconds)


class DeadlineConnection(HTTPConnection):
    """An HTTP connection with a deadline. `address` is a container engine's socket path or a (host, port) pair."""

    def __init__(self, address: Path | tuple[str, int], deadline: Deadline) -> None:
        super().__init__(*(("engine", None) if isinstance(address, Path) else address))
        self._address = address
        self._deadline = deadline
        self._aborted = False

    def connect(self) -> None:
        if isinstance(self._address, Path):
            self.sock = _Socket(self._deadline, socket.socket(socket.AF_UNIX))
            self.sock.settimeout(self._deadline.next_timeout())
            if self._aborted:
                raise ConnectionAbortedError
            self.sock.connect(str(self._address))
        else:
            self.sock = _Socket(self._deadline, socket.create_connection(self._address, self._deadline.next_timeout()))

    def abort(self) -> None:
        """Abort the current call from another thread. A Unix socket connection cannot be reopened afterwards."""
        self._aborted = True
        if (stream := self.sock) is not None:
            with suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)


class _Socket(socket.socket):
    """Enforces the deadline at the socket level, because one http.client read can make many socket reads."""

    def __init__(self, deadline: Deadline, plain: socket.socket) -> None:
        super().__init__(fileno=plain.detach())
        self._deadline = deadline

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        self.settimeout(self._deadline.next_timeout())
        return super().recv_into(*arguments, **options)

    def sendall(self, *arguments: Any) -> None:
        self.settimeout(self._deadline.next_timeout())
        super().sendall(*arguments)


class TlsConnection(DeadlineConnection):
    """A connection that accepts any certificate. `server_name` selects one on a server that has several."""

    def __init__(self, address: tuple[str, int], deadline: Deadline, server_name: str) -> None:
        self.default_port = HTTPS_PORT
        super().__init__(address, deadline)
        self._server_name = server_name

    def connect(self) -> None:
        super().connect()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode, context.sslsocket_class = False, ssl.CERT_NONE, _TlsSocket
        self.sock.settimeout(self._deadline.next_timeout())
        secured = cast("_TlsSocket", context.wrap_socket(self.sock, server_hostname=self._server_name))
        secured.deadline, self.sock = self._deadline, secured


class _TlsSocket(ssl.SSLSocket):
    deadline: Deadline

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        self.settimeout(self.deadline.next_timeout())
        return super().recv_into(*arguments, **options)


def fetch(
    address: tuple[str, int], method: str, path: str, headers: Mapping[str, str], timeout_seconds: float, max_bytes: int
) -> tuple[int, bytes]:
    """Return the status and up to `max_bytes` of the body. Raises TimeoutError, OSError, HTTPException or ValueError.

    The timeout cannot interrupt name resolution.
    """
    deadline = Deadline()
    deadline.start(timeout_seconds)
    with closing(DeadlineConnection(address, deadline)) as connection:
        connection.request(method, path, headers=headers)
        with connection.getresponse() as response:
            return response.status, response.read(max_bytes)
