"""Renders an agent's nftables table.

A name on a spread network has a virtual address, which the client's node translates to a local container, or to another
node's host port. The engine publishes a private port only on loopback, which makes it open its own filter for the
container. The table then forwards the port for the admitted nodes, so a node that loses the table is closed.

The table is replaced in one transaction, and no chain of the engine is touched.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from typing import NamedTuple

from rmctl.agent.containers.addresses import VIRTUAL_RANGE

Address = IPv4Address | IPv6Address
RESET = "reject with tcp reset"
CANARY_PORT = 9
"""The discard service."""


class Target(NamedTuple):
    address: IPv4Address
    port: int

    def __str__(self) -> str:
        return f"{self.address} . {self.port}"


@dataclass(frozen=True)
class SpreadNetwork:
    """A replica's bridge on this node."""

    subnet: IPv4Network
    names: Mapping[IPv4Address, Mapping[int, Sequence[Target]]] = field(default_factory=dict)
    """Where each port of a virtual address leads, in turn. A name without a placed job is missing."""
    members: Collection[Target] = ()
    """The targets whose open connections continue, which includes those that get no new ones."""
    unconverted: Mapping[IPv4Address, IPv4Address] = field(default_factory=dict)
    """The names of local containers that still run with `network: private`, and so have declared no ports."""


@dataclass(frozen=True)
class PrivatePort:
    """A host port of this node. `target` is its container, unless the engine publishes it on the node's address."""

    number: int
    sources: Collection[Address]
    target: Target | None
    admits_own_node: bool = False


@dataclass(frozen=True)
class Policy:
    addresses: Sequence[IPv4Address] = ()
    """The node's own. A spread network uses the first."""
    subnets: Sequence[IPv4Network] = ()
    """Those of all private and spread networks."""
    networks: Sequence[SpreadNetwork] = ()
    ports: Sequence[PrivatePort] = ()
    remote_ports: Collection[Target] = ()
    """The private ports of other nodes that admit this one."""

    @property
    def is_empty(self) -> bool:
        return not (self.subnets or self.ports or self.remote_ports)


class Table(NamedTuple):
    """While exactly this table is in force, a datagram to `canary` is refused, which anyone can test."""

    script: str
    canary: IPv4Address | None


def render(name: str, policy: Policy) -> Table:
    removal = f"table inet {name}\ndelete table inet {name}\n"
    if policy.is_empty:
        return Table(removal, None)
    chains = [
        _chain("admit", "filter hook prerouting priority dstnat - 10", *_departed(policy), *_strangers(policy)),
        _chain("translate", "nat hook prerouting priority dstnat - 5", *_outgoing(policy), *_incoming(policy)),
        _chain("untranslated", "filter hook prerouting priority dstnat + 5", *_untranslated(policy)),
        _chain("own_node", "nat hook output priority -105", *_from_own_node(policy)),
        _chain("bridges", "filter hook forward priority filter - 5", *_routed_to_bridges(policy)),
        _chain("source", "nat hook postrouting priority srcnat - 5", *_sources(policy)),
        _chain("masqueraded", "filter hook postrouting priority srcnat + 5", *_masqueraded(policy)),
    ]
    body = "".join(chains)
    canary = IPv4Address(b"\x7f" + hashlib.sha256(f"{name}{body}".encode()).digest()[:3])
    body += _chain("canary", "filter hook output priority filter", f"ip daddr {canary} udp dport {CANARY_PORT} drop")
    return Table(f"{removal}table inet {name} {{\n{body}}}\n", canary)


def _chain(name: str, hook: str, *rules: str) -> str:
    lines = "".join(f"    {rule}\n" for rule in rules)
    return f"  chain {name} {{\n    type {hook};\n{lines}  }}\n" if rules else ""


def _set(items: Iterable[object]) -> str:
    return f"{{ {', '.join(sorted(set(map(str, items))))} }}"


def _departed(policy: Policy) -> Iterator[str]:
    """Reset the connections to a member that has left. With br_netfilter, a reset arrives only before translation."""
    for network in policy.networks:
        match = f"ip saddr {network.subnet} ip daddr {VIRTUAL_RANGE} meta l4proto tcp ct status dnat"
        if network.unconverted:
            match += f" ip daddr != {_set(network.unconverted)}"
        if network.members:
            match += f" ct reply ip saddr . ct reply proto-src != {_set(network.members)}"
        yield f"{match} {RESET}"


def _strangers(policy: Policy) -> Iterator[str]:
    """Dropping makes a peer retry, so no start has to wait until this node has heard of it."""
    for port in policy.ports:
        match = f'iifname != "lo" tcp dport {port.number} ct state new fib daddr type local'
        for family, version in (("ip", 4), ("ip6", 6)):
            if sources := [source for source in port.sources if source.version == version]:
                yield f"{match} {family} saddr {_set(sources)} accept"
        yield f"{match} drop"


def _outgoing(policy: Policy) -> Iterator[str]:
    for network in policy.networks:
        for virtual, address in network.unconverted.items():
            yield f"ip saddr {network.subnet} ip daddr {virtual} dnat ip to {address}"
        for virtual, ports in network.names.items():
            for number, targets in ports.items():
                choices = ", ".join(f"{index} : {target}" for index, target in enumerate(targets))
                match = f"ip saddr {network.subnet} ip daddr {virtual} tcp dport {number}"
                yield f"{match} dnat ip addr . port to numgen inc mod {len(targets)} map {{ {choices} }}"


def _untranslated(policy: Policy) -> Iterator[str]:
    """Refuse a port that is not exposed. For a name whose job this node has yet to hear of, make the client retry."""
    for network in policy.networks:
        if network.names:
            match = f"ip saddr {network.subnet} ip daddr {_set(network.names)}"
            yield f"{match} meta l4proto tcp {RESET}"
            yield f"{match} reject"
        yield f"ip saddr {network.subnet} ip daddr {VIRTUAL_RANGE} drop"


def _incoming(policy: Policy) -> Iterator[str]:
    return _forwarded(policy.ports, policy.addresses)


def _from_own_node(policy: Policy) -> Iterator[str]:
    return _forwarded([port for port in policy.ports if port.admits_own_node], policy.addresses)


def _forwarded(ports: Sequence[PrivatePort], addresses: Sequence[IPv4Address]) -> Iterator[str]:
    for port in ports:
        if port.target is not None and addresses:
            destination = f"{port.target.address}:{port.target.port}"
            yield f"ip daddr {_set(addresses)} tcp dport {port.number} dnat ip to {destination}"


def _routed_to_bridges(policy: Policy) -> Iterator[str]:
    """Podman forwards whatever a neighbor routes to a bridge, also to ports that are not published."""
    for subnet in policy.subnets:
        yield f"ip saddr != {subnet} ip daddr {subnet} ct state new ct status & dnat == 0 drop"


def _sources(policy: Policy) -> Iterator[str]:
    """The other node admits this address. A local target needs it too, or its replies would bypass the translation."""
    for network in policy.networks:
        for address in policy.addresses[:1]:
            yield f"ip saddr {network.subnet} ct original ip daddr {VIRTUAL_RANGE} snat ip to {address}"


def _masqueraded(policy: Policy) -> Iterator[str]:
    """The engine would give every other container this node's admitted address."""
    if policy.remote_ports:
        match = f"ip daddr . tcp dport {_set(policy.remote_ports)} ct direction original ct status snat"
        yield f"{match} ct original ip daddr != {VIRTUAL_RANGE} drop"
