"""What a node and the server exchange about a floating address."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

RANK_DIRECTORY = Path("/run/rmctl-addresses")
"""Holds one file per address, which the agent writes and keepalived tracks."""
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


def unit_name(ip: str) -> str:
    return f"rmctl-address@{ip}.service"


def pid_file(ip: str) -> Path:
    return RANK_DIRECTORY.with_name(f"rmctl-address-{ip}.pid")
