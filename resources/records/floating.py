"""What a node and the server exchange about a floating address."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

RANK_DIRECTORY = Path("/run/rmctl-addresses")
"""Holds one rank file per address, or a link to it, which the agent writes."""
TRACKED_DIRECTORY = Path("/run/keepalived-rmctl")
"""Holds the rank files that keepalived tracks. In /run, SELinux lets it read only paths that begin with its name."""
CONFIG_DIRECTORY = Path("/etc/rmctl/addresses")
"""Holds each address's keepalived configuration."""
MAX_RANK = 253
"""VRRP priorities end at 254, and keepalived adds 1."""
ADDRESS_DRIVER_PREFIX = "address-"


@dataclass(frozen=True)
class Rank:
    """A node's claim to an address. It counts only while one of the instances is ready, and the highest rank wins."""

    ip: str
    rank: int = 0
    instances: tuple[str, ...] = ()
    held: bool = False
    """In a report, whether the address is on one of the node's interfaces."""
    stopped: bool = False
    """In a report, whether the address's keepalived is not running."""


class VirtualRouter(NamedTuple):
    """Where a node advertises an address, and under which VRRP router ID."""

    interface: str
    router_id: int


def parse_router(config: str) -> VirtualRouter | None:
    """Read a keepalived configuration that `rmctl node address` has written."""
    interface = re.search(r"^\s*interface\s+(\S+)", config, re.MULTILINE)
    router_id = re.search(r"^\s*virtual_router_id\s+([0-9]{1,3})\b", config, re.MULTILINE)
    if interface is None or router_id is None:
        return None
    return VirtualRouter(interface[1], int(router_id[1]))


def default_router_id(ip: str) -> int:
    return IPv4Address(ip).packed[-1] or 255


def check_ip(text: str) -> str:
    """Raises ValueError unless the text is an IPv4 address that a host can have."""
    try:
        ip = IPv4Address(text)
    except ValueError:
        ip = None
    if ip is None or ip.is_multicast or ip.is_unspecified or ip.is_reserved or ip.is_loopback:
        raise ValueError(f'"{text}" must be an IPv4 unicast address such as 192.0.2.10, without a prefix length')
    return text


def address_driver(ip: str) -> str:
    """Return the driver that a node reports once it has been set up for the address."""
    return ADDRESS_DRIVER_PREFIX + ip.replace(".", "-")


def router_id_driver(ip: str) -> str:
    """Return the driver whose version is the address's router ID on a node.

    A field of its own would make the stored inventory unreadable for 0.3.0, which shares this version's schema.
    """
    return "vrrp-" + ip.replace(".", "-")


def config_file(ip: str) -> Path:
    return CONFIG_DIRECTORY / f"{ip}.conf"


def unit_name(ip: str) -> str:
    return f"rmctl-address@{ip}.service"


def pid_file(ip: str) -> Path:
    return RANK_DIRECTORY.with_name(f"rmctl-address-{ip}.pid")
