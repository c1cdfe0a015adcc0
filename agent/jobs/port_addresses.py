"""Chooses the IP addresses on which an engine publishes a container's ports."""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address

import psutil

from rmctl.agent.start_request import LOOPBACK
from rmctl.resources.installation import CONTAINER_BRIDGE, is_loopback, is_private


def list_bind_addresses(address: str) -> list[str]:
    """`address` is an IP address or a host name. A name never stands for all interfaces, which may include public ones.

    Only IPv4 is used for a name: on an IPv4 network, Podman accepts IPv6 connections, and never answers them.
    """
    with suppress(ValueError):
        return [str(ip_address(address))]
    if address == "localhost":
        return [LOOPBACK]
    resolved, own = _resolve(address), _list_own_addresses()
    on_loopback = {ip for ip in resolved if is_loopback(ip)}  # Debian maps a machine's own name to 127.0.1.1
    if named := resolved & own:
        return sorted(named | on_loopback)
    return sorted({LOOPBACK, *on_loopback, *filter(is_private, own)})


def _resolve(name: str) -> set[str]:
    try:
        return set(socket.gethostbyname_ex(name)[2])
    except OSError:
        return set()


def _list_own_addresses() -> set[str]:
    """A bridge is left out, because it disappears with its last container."""
    interfaces = (entries for name, entries in psutil.net_if_addrs().items() if not CONTAINER_BRIDGE.match(name))
    addresses = (entry.address for entries in interfaces for entry in entries if entry.family == socket.AF_INET)
    return {address for address in addresses if not is_loopback(address)}
