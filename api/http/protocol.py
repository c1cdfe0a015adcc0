"""Extends Uvicorn's HTTP/1.1 protocol to pass the peer's identity to the application, and to allow upgrades."""

from __future__ import annotations

import asyncio
import pwd
import socket
import struct
from collections.abc import Mapping
from typing import NamedTuple

from starlette.requests import ClientDisconnect
from uvicorn.protocols.http.h11_impl import H11Protocol

CREDENTIALS = struct.Struct("3i")
READ_AHEAD_BYTES = 256 * 1024


class SocketPeer(NamedTuple):
    """The process at the other end of a Unix socket, as reported by the kernel."""

    uid: int
    pid: int
    name: str


class PeerProtocol(H11Protocol):
    """Sets `state["peer"]` on Unix sockets, and `state["certificate"]` (DER) for a valid client certificate.

    `state["upgrade"]` takes the connection over from Uvicorn, whose internals this relies on.
    """

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        set_tcp_nodelay(transport)
        identity = {"peer": peer_of(transport), "certificate": certificate_of(transport), "upgrade": self.upgrade}
        self.app_state = {**self.app_state, **{key: value for key, value in identity.items() if value is not None}}

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.app_state = {}  # breaks the reference cycle

    def _unsupported_upgrade_warning(self) -> None:
        """Routes decide which upgrades they support."""

    def upgrade(self, headers: Mapping[str, str]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Respond with 101 to a request whose body has been read. The caller must close the connection."""
        if self.transport.is_closing():
            raise ClientDisconnect
        self.connections.discard(self)
        self.cycle.response_started = self.cycle.response_complete = True
        reader = asyncio.StreamReader(READ_AHEAD_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        self.transport.set_protocol(protocol)
        protocol.connection_made(self.transport)
        self.flow.resume_reading()
        reader.feed_data(self.conn.trailing_data[0])
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self.transport.write(f"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n{lines}\r\n".encode())
        return reader, asyncio.StreamWriter(self.transport, protocol, reader, self.loop)


def set_tcp_nodelay(transport: asyncio.BaseTransport) -> None:
    """Disable Nagle's algorithm, which delays the body by 40 ms while it waits for the headers to be acknowledged.

    asyncio disables it only on sockets created with IPPROTO_TCP.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None and connection.family != socket.AF_UNIX:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def peer_of(transport: asyncio.BaseTransport) -> SocketPeer | None:
    """Return the peer's credentials, or None if the connection is not a Unix socket."""
    connection = transport.get_extra_info("socket")
    if connection is None or connection.family != socket.AF_UNIX:
        return None
    pid, uid, _gid = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    return SocketPeer(uid, pid, user_name(uid))


def user_name(uid: int) -> str:
    """Return the username for `uid`, or `uid N` if it has no passwd entry."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def certificate_of(transport: asyncio.BaseTransport) -> bytes | None:
    tls = transport.get_extra_info("ssl_object")
    certificate: bytes | None = tls.getpeercert(binary_form=True) if tls is not None else None
    return certificate
