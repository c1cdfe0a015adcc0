"""The server version as each client is told it in the `Rmctl-Version` header."""

from __future__ import annotations

from starlette.types import Scope

STRICT_CLIENT = (b"user-agent", b"rmctl/0.1.0")
"""This client refuses a server with another minor version, although the API still serves it."""


def version_header(scope: Scope, version: str) -> bytes:
    """The real version, except for the clients that would refuse it. `/version` reports the real one to all."""
    return b"0.1.0" if STRICT_CLIENT in map(tuple, scope["headers"]) else version.encode()
