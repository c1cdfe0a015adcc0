"""Extends Uvicorn's HTTP/1.1 protocol to pass the peer's identity to the application."""

from __future__ import annotations

import asyncio
import pwd
import socket
import struct
from typing import NamedTuple

from uvicorn.protocols.http.h11_impl import H11Protocol

CREDENTIALS = struct.Struct("3i")


class Peer(NamedTuple):
    """The process at the other end of a Unix socket, as reported by the kernel."""

    uid: int
    pid: int
    name: str


class PeerProtocol(H11Protocol):
    """Sets `state["peer"]` on Unix sockets, and `state["certificate"]` (DER) for a valid client certificate."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        set_tcp_nodelay(transport)
        identity = {"peer": peer_of(transport), "certificate": certificate_of(transport)}
        self.app_state = {**self.app_state, **{key: value for key, value in identity.items() if value is not None}}


def set_tcp_nodelay(transport: asyncio.BaseTransport) -> None:
    """Disable Nagle's algorithm, which delays the body by 40 ms while it waits for the headers to be acknowledged.

    asyncio disables it only on sockets created with IPPROTO_TCP.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None and connection.family != socket.AF_UNIX:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def peer_of(transport: asyncio.BaseTransport) -> Peer | None:
    """Return the peer's credentials, or None if the connection is not a Unix socket."""
    connection = transport.get_extra_info("socket")
    if connection is None or connection.family != socket.AF_UNIX:
        return None
    pid, uid, _gid = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    return Peer(uid, pid, user_name(uid))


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
