"""The fleet view: an in-memory index of all nodes and claims, updated by a single writer."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

from rmctl.placement.index.pool_index import PoolIndex
from rmctl.placement.node import Claim, NodeView, with_new_claim, without_claim
from rmctl.placement.services import Service, expected_service_claims
from rmctl.placement.usage import PoolUsage
from rmctl.resources.records.allocation import holder_names

_NO_CLAIMS: Mapping[str, Claim] = {}
_NO_NODES: Mapping[str, int] = {}


class ProxyTarget(NamedTuple):
    """A host port to which an edge node may send a bundle's traffic."""

    port: str
    nodes: tuple[str, ...]
    """The nodes that have the address."""
    edge_node: str
    bundle_tag: str


class FleetView:
    """Nodes by pool and claims by allocation. Not thread-safe: callers must hold a lock.

    Writes may arrive in any order: a claim can be added before its node, and can outlive it. Values are never mutated,
    so copies are cheap and independent.
    """

    __slots__ = (
        "_claims", "_claims_by_holder", "_claims_by_node", "_emptied", "_indexes", "_nodes", "_owners", "_pools",
        "_usage", "proxy_targets", "revision", "services",
    )  # fmt: skip

    def __init__(self) -> None:
        self._nodes: dict[str, NodeView] = {}
        self._pools: dict[str, dict[str, NodeView]] = {}
        self._claims: dict[str, Claim] = {}
        self._claims_by_node: dict[str, Mapping[str, Claim]] = {}
        self._owners: dict[str, Mapping[str, int]] = {}
        """Each owner's number of claims per node."""
        self._claims_by_holder: dict[str, Mapping[str, Claim]] = {}
        """Reservation claims, keyed by the holder that may use them."""
        self._indexes: dict[str, PoolIndex] = {}
        self._usage: dict[str, PoolUsage] = {}
        self._emptied: FleetView | None = None
        self.revision = 0
        self.services: tuple[Service, ...] = ()
        """The node services. See `put_services`."""
        self.proxy_targets: Mapping[str, Sequence[ProxyTarget]] = {}
        """By port. Placement does not read them: a request excludes the nodes that it has to avoid."""

    def put_services(self, services: Iterable[Service]) -> None:
        """Replace the node services. Every node that a service selects sets capacity aside for it."""
        self.services, self._emptied = tuple(services), None
        for node in list(self._nodes.values()):
            self.put_node(node)

    def put_node(self, node: NodeView) -> None:
        """Add or replace a node. The argument's claims and services are ignored.

        Those come from `put_claim` and `put_services`. Writing an unchanged node does not bump the revision.
        """
        if self.services or node.services:
            node = replace(node, services=expected_service_claims(self.services, node))
        claims = self._claims_by_node.get(node.name, _NO_CLAIMS)
        new = node if node.claims == claims else node.with_claims(claims)
        old = self._nodes.get(node.name)
        if old == new:
            return
        if old is not None and old.pool != node.pool:
            self._delete_node(old)
        self._store_node(new)
        if self._emptied is not None:
            self._emptied.put_node(node.like(drain_at=None))

    def remove_node(self, name: str) -> None:
        """Remove a node, if present. Its claims remain until they are dropped."""
        node = self._nodes.get(name)
        if node is not None:
            self._delete_node(node)
        if self._emptied is not None:
            self._emptied.remove_node(name)

    def put_claim(self, claim: Claim) -> None:
        """Add a claim, replacing any claim with the same allocation, even on another node."""
        self.drop_claim(claim.allocation)
        self._claims[claim.allocation] = claim
        self._count_owned(claim, 1)
        for holder in holder_names(claim.holder):
            self._claims_by_holder[holder] = {**self._claims_by_holder.get(holder, _NO_CLAIMS), claim.allocation: claim}
        node = self._nodes.get(claim.node)
        if node is None:
            self._set_claims(claim.node, {**self._claims_by_node.get(claim.node, _NO_CLAIMS), claim.allocation: claim})
        else:
            new = with_new_claim(node, claim)
            self._set_claims(claim.node, new.claims)
            self._store_node(new)

    def drop_claim(self, allocation: str) -> None:
        """Release an allocation's claim. Unknown ids are ignored."""
        claim = self._claims.pop(allocation, None)
        if claim is None:
            return
        self._count_owned(claim, -1)
        for holder in holder_names(claim.holder):
            held = self._claims_by_holder[holder]
            self._claims_by_holder[holder] = {key: other for key, other in held.items() if key != allocation}
        node = self._nodes.get(claim.node)
        if node is None:
            remaining = {key: other for key, other in self._claims_by_node[claim.node].items() if key != allocation}
            self._set_claims(claim.node, remaining)
        else:
            new = without_claim(node, claim, is_only_claim=claim.node not in self._owners.get(claim.owner, _NO_NODES))
            self._set_claims(claim.node, new.claims)
            self._store_node(new)

    @contextmanager
    def without(self, allocations: Iterable[str]) -> Iterator[FleetView]:
        """Drop claims for the duration of a `with` block. Cheaper than a copy, because the indexes are reused."""
        held = [claim for claim in map(self.claim, allocations) if claim is not None]
        for claim in held:
            self.drop_claim(claim.allocation)
        try:
            yield self
        finally:
            for claim in held:
                self.put_claim(claim)

    @contextmanager
    def with_claims(self, claims: Sequence[Claim]) -> Iterator[FleetView]:
        """Add new claims for the duration of a `with` block."""
        for claim in claims:
            self.put_claim(claim)
        try:
            yield self
        finally:
            for claim in claims:
                self.drop_claim(claim.allocation)

    @contextmanager
    def with_node(self, node: NodeView) -> Iterator[FleetView]:
        """Add or replace a node for the duration of a `with` block."""
        before = self.node(node.name)
        self.put_node(node)
        try:
            yield self
        finally:
            if before is None:
                self.remove_node(node.name)
            else:
                self.put_node(before)

    @contextmanager
    def without_proxy_targets(self) -> Iterator[FleetView]:
        targets, self.proxy_targets = self.proxy_targets, {}
        try:
            yield self
        finally:
            self.proxy_targets = targets

    def node(self, name: str) -> NodeView | None:
        return self._nodes.get(name)

    def claim(self, allocation: str) -> Claim | None:
        return self._claims.get(allocation)

    def pool(self, name: str) -> tuple[NodeView, ...]:
        """Return the pool's nodes, sorted by name."""
        members = self._pools.get(name, {})
        return tuple(members[key] for key in sorted(members))

    def nodes_of(self, owner: str) -> tuple[str, ...]:
        """Return the sorted names of the nodes on which this owner has a claim."""
        return tuple(sorted(self._owners.get(owner, _NO_NODES)))

    def zones_of(self, owner: str) -> frozenset[str]:
        """Return the zones of the nodes on which this owner has a claim."""
        nodes = filter(None, map(self.node, self._owners.get(owner, _NO_NODES)))
        return frozenset({node.zone for node in nodes})

    def nodes_of_any(self, owners: Iterable[str]) -> frozenset[str]:
        """Return the names of the nodes on which at least one of these owners has a claim."""
        return frozenset({name for owner in owners for name in self._owners.get(owner, _NO_NODES)})

    def claims_of(self, owner: str) -> list[Claim]:
        """Return the owner's claims, by node."""
        held = (self._claims_by_node.get(name, _NO_CLAIMS) for name in self.nodes_of(owner))
        return [claim for claims in held for claim in claims.values() if claim.owner == owner]

    def held_for(self, holders: Iterable[str]) -> tuple[Claim, ...]:
        """Return the reservation claims that any of these holders may use, sorted by allocation."""
        claims = {
            name: claim for holder in holders for name, claim in self._claims_by_holder.get(holder, _NO_CLAIMS).items()
        }
        return tuple(claims[name] for name in sorted(claims))

    def index(self, pool: str) -> PoolIndex:
        """Return the pool's index, which is built on first use and then maintained incrementally."""
        if pool not in self._indexes:
            self._indexes[pool] = PoolIndex(self._pools.setdefault(pool, {}))
        return self._indexes[pool]

    def usage(self, pool: str) -> PoolUsage:
        """Return the pool's usage by project, which is built on first use and then maintained incrementally."""
        if pool not in self._usage:
            self._usage[pool] = PoolUsage(self._pools.setdefault(pool, {}))
        return self._usage[pool]

    def emptied(self) -> FleetView:
        """Return the same nodes without claims or scheduled drains. It is built on first use and then maintained."""
        if self._emptied is None:
            self._emptied = FleetView()
            self._emptied.put_services(self.services)
            for node in self._nodes.values():
                self._emptied.put_node(node.like(drain_at=None))
        return self._emptied

    def copy(self) -> FleetView:
        """Return an independent copy for trying out changes. The copy builds its own indexes."""
        clone = FleetView()
        clone._nodes = dict(self._nodes)
        clone._pools = {name: dict(members) for name, members in self._pools.items()}
        clone._claims = dict(self._claims)
        clone._claims_by_node = dict(self._claims_by_node)
        clone._owners = dict(self._owners)
        clone._claims_by_holder = dict(self._claims_by_holder)
        clone.revision = self.revision
        clone.services = self.services
        clone.proxy_targets = self.proxy_targets
        return clone

    def __eq__(self, other: object) -> bool:
        """Compare nodes and claims only, ignoring the revision."""
        if not isinstance(other, FleetView):
            return NotImplemented
        return self._nodes == other._nodes and self._claims == other._claims

    __hash__ = None  # type: ignore[assignment]

    def _count_owned(self, claim: Claim, change: int) -> None:
        owned = {**self._owners.pop(claim.owner, _NO_NODES)}  # shared with copies of the view
        if count := owned.pop(claim.node, 0) + change:
            owned[claim.node] = count
        if owned:
            self._owners[claim.owner] = owned

    def _set_claims(self, name: str, claims: Mapping[str, Claim]) -> None:
        if claims:
            self._claims_by_node[name] = claims
        else:
            self._claims_by_node.pop(name, None)
        if name not in self._nodes:  # otherwise, storing the node bumps the revision
            self.revision += 1

    def _store_node(self, node: NodeView) -> None:
        self._nodes[node.name] = node
        self._pools.setdefault(node.pool, {})[node.name] = node
        self._touch(node)

    def _delete_node(self, node: NodeView) -> None:
        del self._nodes[node.name]
        members = self._pools[node.pool]
        del members[node.name]
        self._touch(node)

    def _touch(self, node: NodeView) -> None:
        self.revision += 1
        index = self._indexes.get(node.pool)
        if index is not None:
            index.touch(node.name)
        if node.pool in self._usage:
            self._usage[node.pool].touch(node.name)
