"""Chooses the subnets of private networks, and the addresses of their jobs."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

DEFAULT_RANGE = IPv4Network("10.213.0.0/16")
VIRTUAL_RANGE = IPv4Network("198.19.128.0/20")
"""The addresses of the names on every spread network. They are reserved for benchmarks, and never leave the node."""
SUBNET_PREFIX = 24
RESERVED_ADDRESSES = 3
"""A subnet's network, gateway and broadcast addresses."""
MAX_JOBS = 256 - RESERVED_ADDRESSES
ROUTES = Path("/proc/self/net/route")
MIN_ROUTE_PREFIX = 8
"""Wider routes act as default routes. VPN clients install two /1 routes, for example."""
MAC_PREFIX = b"\x02\x42"
"""Docker before version 25 ignores a requested MAC address, and appends the IP address to this prefix."""


@dataclass(frozen=True)
class UsedSubnet:
    """A subnet that a new network must not overlap. `user` describes it, as in `the route 10.0.0.0/8 (eth0)`."""

    subnet: IPv4Network
    user: str


@dataclass(frozen=True)
class Endpoint:
    """A container's connection to a private network. `hosts` holds its host entries, as (name, address) pairs."""

    network: str
    address: IPv4Address
    aliases: tuple[str, ...]
    hosts: tuple[tuple[str, IPv4Address], ...]
    has_stable_gateway: bool = True

    @property
    def gateway(self) -> IPv4Address:
        return gateway_of(IPv4Network((self.address, SUBNET_PREFIX), strict=False))


def find_free_subnet(network_range: IPv4Network, used: Collection[UsedSubnet]) -> IPv4Network | None:
    """Return the first /24 of the range that overlaps no used subnet."""
    overlapping = [other.subnet for other in used if other.subnet.overlaps(network_range)]
    subnets = network_range.subnets(new_prefix=SUBNET_PREFIX)
    return next((subnet for subnet in subnets if not any(map(subnet.overlaps, overlapping))), None)


def explain_no_subnet(network_range: IPv4Network, used: Collection[UsedSubnet]) -> str:
    """Say why `find_free_subnet` found nothing, and what would help."""
    for other in used:
        if other.subnet.supernet_of(network_range) and other.subnet.prefixlen < SUBNET_PREFIX:
            return (
                f"the node's network range {network_range} overlaps {other.user}; "
                "start its agent with another --network-range"
            )
    return (
        f"every /{SUBNET_PREFIX} of the node's network range {network_range} is in use; "
        "start its agent with a larger --network-range"
    )


def gateway_of(subnet: IPv4Network) -> IPv4Address:
    return subnet[1]


def assign_addresses(
    subnet: IPv4Network, assigned: Mapping[str, IPv4Address], jobs: Sequence[str]
) -> dict[str, IPv4Address]:
    """Return `assigned` extended with an address for each of the `jobs`, which must fit into the subnet.

    Running containers may still have a host entry for a removed job, so its address is reused only as a last resort.
    """
    new = [job for job in jobs if job not in assigned]
    if len(assigned) + len(new) > subnet.num_addresses - RESERVED_ADDRESSES:
        assigned = {job: address for job, address in assigned.items() if job in jobs}
    taken = {gateway_of(subnet), *assigned.values()}
    free = (address for address in subnet.hosts() if address not in taken)
    return {**assigned, **{job: next(free) for job in new}}


def mac_address_of(address: IPv4Address) -> str:
    """Derive the MAC address from the IP address, so that a restart does not invalidate other jobs' ARP caches."""
    return (MAC_PREFIX + address.packed).hex(":")


def is_routed(address: IPv4Address) -> bool:
    """Return True if the node has a route to a container. A rootless engine's bridges have none. Raises OSError."""
    return any(address in route.subnet and route.subnet.prefixlen == SUBNET_PREFIX for route in read_routes())


def read_routes() -> list[UsedSubnet]:
    """Return the destinations in the node's main routing table, except for default routes. Raises OSError."""
    return parse_routes(ROUTES.read_text(encoding="utf-8", errors="replace").splitlines()[1:])


def parse_routes(lines: Iterable[str]) -> list[UsedSubnet]:
    routes = []
    for interface, destination, _gateway, _flags, _references, _uses, _metric, mask, *_ in map(str.split, lines):
        address = int(destination, 16).to_bytes(4, sys.byteorder)
        subnet = IPv4Network((address, int(mask, 16).bit_count()))
        if subnet.prefixlen >= MIN_ROUTE_PREFIX:
            routes.append(UsedSubnet(subnet, f"the route {subnet} ({interface})"))
    return routes
