"""The server's listening sockets."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from pathlib import Path

import psutil

from rmctl.api.listeners import Listener
from rmctl.resources.installation import is_loopback

WILDCARD_ADDRESSES = ("0.0.0.0", "::")  # noqa: S104 - only compared against, never bound
BACKLOG = 512


def unix_socket(path: Path, mode: int = 0o600) -> socket.socket:
    """Listen on a socket. The caller must know that any existing file is stale, as the data directory lock ensures."""
    path.unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX)
    old_umask = os.umask(0o177)
    try:
        sock.bind(str(path))
    finally:
        os.umask(old_umask)
    path.chmod(mode)
    sock.listen(BACKLOG)
    return sock


def tcp_socket(listener: Listener) -> socket.socket:
    """Listen on a TCP address. On failure, raises an OSError whose message includes the address."""
    sock = socket.socket(socket.AF_INET6 if ":" in listener.host else socket.AF_INET)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        sock.bind((listener.host, listener.port))
    except OSError as error:
        sock.close()
        raise OSError(f"{listener.address}: {(error.strerror or str(error)).lower()}") from error
    sock.listen(BACKLOG)
    return sock


def find_loopback_names(listeners: Iterable[Listener]) -> dict[str, str]:
    """Return the bound IP of each listener that is meant for other machines, but whose name resolves to loopback.

    Debian's and Ubuntu's installers map the machine's own name to 127.0.1.1.
    """
    bound = {}
    for listener in (each for each in listeners if not is_loopback(each.host)):
        try:
            ips = [str(info[4][0]) for info in socket.getaddrinfo(listener.host, None, socket.AF_INET)]
        except OSError:
            continue  # it has only IPv6 addresses
        if all(map(is_loopback, ips)):
            bound[listener.address] = ips[0]
    return bound


def local_host_names(listeners: list[Listener]) -> tuple[str, ...]:
    """Return the host names and addresses at which clients may reach these listeners."""
    names = ["localhost", "127.0.0.1", "::1", socket.gethostname()]
    for listener in listeners:
        names += _own_addresses() if listener.host in WILDCARD_ADDRESSES else [listener.host]
    return tuple(dict.fromkeys(name for name in names if name.isascii() and name))


def public_address(listeners: list[Listener], public_names: tuple[str, ...]) -> str:
    """Return the URL of the first TLS listener, under its most public name, or else an empty string."""
    listener = next((each for each in listeners if each.tls), None)
    if listener is None:
        return ""
    own_name = socket.gethostname() if listener.host in WILDCARD_ADDRESSES else listener.host
    return f"https://{listener._replace(host=next(iter(public_names), own_name)).address}"


def _own_addresses() -> list[str]:
    families = (socket.AF_INET, socket.AF_INET6)
    addresses = [
        entry.address for interface in psutil.net_if_addrs().values() for entry in interface if entry.family in families
    ]
    return [address.partition("%")[0] for address in addresses]
