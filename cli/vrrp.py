"""Listens for the VRRP advertisements of other routers, to learn which router IDs a network already uses."""

from __future__ import annotations

import socket
import struct
import time
from contextlib import suppress
from typing import NamedTuple

PROTOCOL = 112
MULTICAST_GROUP = "224.0.0.18"
LISTEN_SECONDS = 3.0
"""Routers advertise once per second by default, and take over from a peer that has been silent for three."""
VERSIONS_AND_TYPE = (0x21, 0x31)
"""The first byte of an advertisement in VRRP version 2 and 3. Both have the router ID and addresses in one place."""
HEADER_BYTES = 8


class Advertisement(NamedTuple):
    """The claim of the machine `sender` that it holds `addresses` under `router_id`."""

    router_id: int
    addresses: tuple[str, ...]
    sender: str


def listen(interface: str) -> list[Advertisement]:
    """Return the distinct advertisements that arrive on the interface within LISTEN_SECONDS. Raises OSError."""
    heard = set()
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, PROTOCOL) as receiver:
        receiver.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        membership = struct.pack("4s4si", socket.inet_aton(MULTICAST_GROUP), bytes(4), socket.if_nametoindex(interface))
        receiver.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        deadline = time.monotonic() + LISTEN_SECONDS
        while (remaining := deadline - time.monotonic()) > 0:
            receiver.settimeout(remaining)
            with suppress(TimeoutError):
                if advertisement := parse_advertisement(receiver.recv(65535)):
                    heard.add(advertisement)
    return sorted(heard)


def parse_advertisement(packet: bytes) -> Advertisement | None:
    """Parse an IPv4 packet, including its IP header. Returns None unless it is a complete advertisement."""
    message = packet[(packet[0] & 0x0F) * 4 :]
    if len(message) < HEADER_BYTES or message[0] not in VERSIONS_AND_TYPE:
        return None
    router_id, end = message[1], HEADER_BYTES + 4 * message[3]
    if len(message) < end:
        return None
    addresses = tuple(socket.inet_ntoa(message[start : start + 4]) for start in range(HEADER_BYTES, end, 4))
    return Advertisement(router_id, addresses, socket.inet_ntoa(packet[12:16]))
