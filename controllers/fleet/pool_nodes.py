"""The nodes of each pool, and those that count towards a mass failure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from rmctl.controllers.node_loss import Silence, counts_as_silent_until
from rmctl.resources.kinds.node import Node


class PoolNodes:
    """Spares the pass of each silent node a walk through its pool, which would take seconds in a large outage."""

    def __init__(self, nodes: Iterable[Node] = ()) -> None:
        self.by_name: dict[str, Node] = {}
        self._pools: defaultdict[str, dict[str, Node]] = defaultdict(dict)
        self._silent: defaultdict[str, dict[str, float]] = defaultdict(dict)
        """By pool and node, until when the node counts as silent, in unix seconds."""
        for node in nodes:
            self.put(node)

    def put(self, node: Node) -> None:
        self.drop(node.name)
        self.by_name[node.name] = self._pools[node.spec.pool][node.name] = node
        until = counts_as_silent_until(node)
        if until is not None:
            self._silent[node.spec.pool][node.name] = until

    def drop(self, name: str) -> None:
        node = self.by_name.pop(name, None)
        if node is not None:
            del self._pools[node.spec.pool][name]
            self._silent[node.spec.pool].pop(name, None)

    def list_all(self, pool: str | None) -> tuple[Node, ...]:
        """The nodes of a pool, or all, by name."""
        found = self.by_name if pool is None else self._pools[pool]
        return tuple(found[name] for name in sorted(found))

    def silence_around(self, node: Node, now: float) -> Silence:
        """The other nodes of its pool that count as silent, among all nodes of the pool."""
        own, pool = node.name, node.spec.pool
        names = [name for name, until in self._silent[pool].items() if now < until and name != own]
        return Silence(len(self._pools[pool]), tuple(names))
