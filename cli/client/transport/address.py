"""Server addresses and the default data directory."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from rmctl.cli import messages
from rmctl.cli.errors import UsageError
from rmctl.resources import installation

MAX_SOCKET_PATH_BYTES = 107
NO_SERVER = "unix:/dev/null/rmctl.testing"
"""The `RMCTL_SERVER` inside a `Trial`. No release of the client can connect to it."""
HOST_PORT = r"(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9][-A-Za-z0-9.]*):([0-9]{1,5})/?"


class ServerAddress(NamedTuple):
    """A server address. `scheme` is unix, http or https; for unix, `host` is the socket path."""

    scheme: str
    host: str
    port: int = 0

    def __str__(self) -> str:
        return f"unix:{self.host}" if self.scheme == "unix" else f"{self.scheme}://{self.host}:{self.port}"

    @property
    def is_local(self) -> bool:
        return self.scheme == "unix" or installation.is_loopback(self.host.strip("[]"))


def parse_address(text: str) -> ServerAddress:
    """Parse `unix:PATH`, an absolute path, an HTTP(S) URL, or `HOST:PORT`, which implies TLS except on loopback."""
    if text.startswith(("unix:", "/")):
        path = text.removeprefix("unix:")
        if path.startswith("//"):
            path = "/" + path.lstrip("/")
        if not path or "\0" in path:
            raise UsageError(messages.SERVER_ADDRESS.format(text=text))
        size = len(os.fsencode(path))
        if size > MAX_SOCKET_PATH_BYTES:
            raise UsageError(messages.SOCKET_PATH.format(size=size))
        return ServerAddress("unix", path)
    scheme, separator, rest = text.partition("://")
    if not separator:
        scheme, rest = "", text
    match = re.fullmatch(HOST_PORT, rest, re.ASCII)
    if match is None or scheme not in ("", "http", "https") or not 0 < int(match[2]) < 65536:
        raise UsageError(messages.SERVER_ADDRESS.format(text=text))
    host = match[1]
    if not scheme:
        scheme = "http" if installation.is_loopback(host.strip("[]")) else "https"
    return ServerAddress(scheme, host, int(match[2]))


def parse_addresses(text: str) -> list[ServerAddress]:
    """Parse the comma-separated addresses of servers that share a database. A socket path may contain commas."""
    separator = r",\s*(?=unix:|https?://)" if text.startswith(("unix:", "/")) else r"\s*,\s*"
    return list(dict.fromkeys(map(parse_address, re.split(separator, text))))


def data_directory() -> Path:
    """Return the default data directory: `RM_DATA` if set, otherwise `rmctl` under the user's state directory."""
    override = os.environ.get("RM_DATA")
    if override:
        return Path(override)
    state_home = os.environ.get("XDG_STATE_HOME")
    return (Path(state_home) if state_home else Path.home() / ".local" / "state") / "rmctl"


def default_address() -> ServerAddress:
    return parse_address(f"unix:{(data_directory() / 'rmctl.sock').absolute()}")


def find_installed_server() -> ServerAddress | None:
    """Return the socket of this machine's systemd unit, whether or not it is running.

    It is never the default, because a script that has just started a server of its own would reach the fleet instead.
    """
    data = installation.SERVER_DATA
    return ServerAddress("unix", f"{data}/rmctl.sock") if os.access(data, os.F_OK) else None
