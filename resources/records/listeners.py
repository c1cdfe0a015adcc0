"""The TCP addresses that an instance listens on, as its agent and the server both judge them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from rmctl.resources.records.messages import abridged

MAX_LISTENERS = 16
MAX_NAMED = 3


class Listener(NamedTuple):
    host: IPv4Address | IPv6Address
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if self.host.version == 6 else f"{self.host}:{self.port}"

    def is_reachable(self, node_address: str, *, has_own_network: bool) -> bool:
        """Return True if connections to the node's address may arrive here. `::` usually accepts IPv4 as well."""
        if has_own_network:
            return not self.host.is_loopback
        try:
            return self.host.is_unspecified or self.host == ip_address(node_address)
        except ValueError:  # a host name
            return not self.host.is_loopback


def parse_listeners(texts: Iterable[str]) -> list[Listener]:
    """Skip the malformed ones, which must not block an instance's report."""
    listeners = []
    for text in texts:
        host, _, port = text.partition("%")[0].rpartition(":")
        with suppress(ValueError):
            listeners.append(Listener(ip_address(host.strip("[]")), int(port)))
    return listeners


def describe_listeners(listeners: Iterable[str]) -> str:
    return f"it is listening only on {abridged(list(listeners), MAX_NAMED)}"
