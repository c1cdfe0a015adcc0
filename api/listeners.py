"""Parses listen addresses: plaintext is allowed on loopback, and TLS is required everywhere else."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.installation import is_loopback
from rmctl.resources.quoting import quoted

SECURE = ("https://", "tls://")
PLAIN = ("http://",)


class InvalidListenAddress(Exception):
    """A listen address is malformed or not allowed."""


class Listener(NamedTuple):
    """A parsed listen address. `host` has no brackets, and port 0 selects any free port."""

    host: str
    port: int
    tls: bool

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def listener(text: str) -> Listener:
    """Parse `HOST:PORT`, `https://HOST:PORT` or `tls://HOST:PORT`. Raises InvalidListenAddress."""
    tls, rest = False, text
    for prefix in (*SECURE, *PLAIN):
        if text.startswith(prefix):
            tls, rest = prefix in SECURE, text.removeprefix(prefix)
    host, _, port = rest.rstrip("/").rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    is_malformed = not bare or not port.isascii() or not port.isdigit() or int(port) > 65535
    if is_malformed or any(c in bare for c in "/@[]% ") or (":" in bare and bare == host):
        expected = "expected HOST:PORT, with a port from 1 to 65535"
        raise InvalidListenAddress(f"{quoted(text)} is not a valid address: {expected}")
    if text.startswith(PLAIN) and not is_loopback(bare):
        raise InvalidListenAddress(f'"{text}": plain HTTP is only allowed on loopback; use https://')
    return Listener(bare, int(port), tls or not is_loopback(bare))
