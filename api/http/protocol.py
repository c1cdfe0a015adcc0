"""Uvicorn's HTTP/1.1 protocol, which also passes the identity of the peer to the application."""

from __future__ import annotations

import asyncio
import pwd
import socket
import struct
from typing import NamedTuple

from uvicorn.protocols.http.h11_impl import H11Protocol

CREDENTIALS = struct.Struct("3i")


class Peer(NamedTuple):
    """The process at the other end of a unix socket, as reported by the kernel."""

    uid: int
    pid: int
    name: str


class PeerProtocol(H11Protocol):
    """Sets `state["peer"]` on a unix socket, and `state["certificate"]` (DER) if the client has a valid certificate."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        send_at_once(transport)
        identity = {"peer": peer_of(transport), "certificate": certificate_of(transport)}
        self.app_state = {**self.app_state, **{key: value for key, value in identity.items() if value is not None}}


def send_at_once(transport: asyncio.BaseTransport) -> None:
    """Turn off Nagle's algorithm, which holds a body back for the 40 ms until its headers are acknowledged.

    asyncio does so only for sockets that were made with IPPROTO_TCP.
    """
    connection = transport.get_extra_info("socket")
    if connection is not None and connection.family != socket.AF_UNIX:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def peer_of(transport: asyncio.BaseTransport) -> Peer | None:
    """None unless the connection is a unix socket."""
    connection = transport.get_extra_info("socket")
    if connection is None or connection.family != socket.AF_UNIX:
        return None
    pid, uid, _gid = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    return Peer(uid, pid, user_name(uid))


def user_name(uid: int) -> str:
    """The name of the user, or `uid N` if there is none."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def certificate_of(transport: asyncio.BaseTransport) -> bytes | None:
    tls = transport.get_extra_info("ssl_object")
    certificate: bytes | None = tls.getpeercert(binary_form=True) if tls is not None else None
    return certificate
