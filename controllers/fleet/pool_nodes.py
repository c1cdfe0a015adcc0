"""An index of nodes by pool, which also tracks unresponsive nodes in order to detect a mass failure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import replace

from rmctl.controllers.fleet.node_loss import Silence, counts_as_silent_until
from rmctl.resources.kinds.node import Node


class PoolNodes:
    """Indexes the nodes and the unresponsive nodes of each pool.

    Without the index, each unresponsive node would scan its pool, which would take seconds during a large outage.
    """

    def __init__(self, nodes: Iterable[Node] = ()) -> None:
        self.by_name: dict[str, Node] = {}
        self._pools: defaultdict[str, dict[str, Node]] = defaultdict(dict)
        self._silent: defaultdict[str, dict[str, float]] = defaultdict(dict)
        """The Unix time until which each node counts as unresponsive, keyed by pool and node."""
        self._running: defaultdict[str, set[str]] = defaultdict(set)
        self._spares: defaultdict[str, set[str]] = defaultdict(set)
        for node in nodes:
            self.put(node)

    def copy(self) -> PoolNodes:
        other = PoolNodes()
        other.by_name = dict(self.by_name)
        other._pools.update((pool, dict(nodes)) for pool, nodes in self._pools.items())
        other._silent.update((pool, dict(nodes)) for pool, nodes in self._silent.items())
        other._running.update((pool, set(names)) for pool, names in self._running.items())
        other._spares.update((pool, set(names)) for pool, names in self._spares.items())
        return other

    def put(self, node: Node) -> None:
        self.drop(node.name)
        self.by_name[node.name] = self._pools[node.spec.pool][node.name] = node
        until = counts_as_silent_until(node)
        if until is not None:
            self._silent[node.spec.pool][node.name] = until
        if node.status.phase == "running":
            self._running[node.spec.pool].add(node.name)
        if node.is_unused_spare:
            self._spares[node.spec.pool].add(node.name)

    def drop(self, name: str) -> None:
        node = self.by_name.pop(name, None)
        if node is not None:
            del self._pools[node.spec.pool][name]
            self._silent[node.spec.pool].pop(name, None)
            self._running[node.spec.pool].discard(name)
            self._spares[node.spec.pool].discard(name)

    def list_all(self, pool: str | None) -> tuple[Node, ...]:
        """Return the pool's nodes, or all nodes if `pool` is None, sorted by name."""
        nodes = self.by_name if pool is None else self._pools[pool]
        return tuple(nodes[name] for name in sorted(nodes))

    def silence_around(self, node: Node, now: float) -> Silence:
        """Return the number of nodes in this node's pool, and the names of the other nodes that are unresponsive."""
        own = node.name
        silence = self.silence_of(node.spec.pool, now, (own,))
        others = [name for name in silence.names if name != own]
        return replace(silence, names=tuple(others))

    def silence_of(self, pool: str, now: float, assumed: Collection[str] = ()) -> Silence:
        """`assumed` names further nodes to count as unresponsive."""
        names = [name for name, until in self._silent[pool].items() if now < until and name not in assumed]
        is_total = self._running[pool].issubset(assumed)
        return Silence.count(len(self._pools[pool]), (*names, *assumed), self._spares[pool], is_total=is_total)
