"""Bulk queries for fleet-wide capacity by pool and node, and for instance prices."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from sqlalchemy import select

from rmctl.resources.kinds.node import Node
from rmctl.resources.records.allocation import is_available
from rmctl.store import resources
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import machines, node_blocks, node_scalars, pool_rollup
from rmctl.store.db.transaction import Tx

_pools = prepared(select(pool_rollup).order_by(pool_rollup.c.pool))
_nodes = prepared(select(node_scalars))
_blocks = prepared(select(node_blocks.c.node, node_blocks.c.reason))
_blocked_nodes = prepared(select(node_scalars).where(node_scalars.c.node.in_(select(node_blocks.c.node))))
_prices = prepared(select(machines.c.node, machines.c.price))


class CapacityUsage(NamedTuple):
    """Allocatable and allocated amounts of one resource: CPU in thousandths of a vCPU, memory in MiB."""

    capacity: int = 0
    claimed: int = 0

    @property
    def free(self) -> int:
        return max(0, self.capacity - self.claimed)


UsageByName = Mapping[str, Mapping[str, CapacityUsage]]
"""Capacity usage by pool or node name, then by resource."""


def of_pools(tx: Tx) -> UsageByName:
    """Return the totals of each pool's available nodes."""
    by_pool: dict[str, dict[str, CapacityUsage]] = {}
    for row in tx.execute(_pools):
        by_pool.setdefault(row.pool, {})[row.resource] = CapacityUsage(row.capacity, row.allocated)
    for name, lost in of_unavailable_nodes(tx).items():
        node = resources.by_name(tx, Node, name)
        totals = {} if node is None else by_pool.get(node.spec.pool, {})
        for resource in totals.keys() & lost.keys():
            total, part = totals[resource], lost[resource]
            totals[resource] = CapacityUsage(total.capacity - part.capacity, total.claimed - part.claimed)
    return by_pool


def of_nodes(tx: Tx, names: Collection[str] | None = None) -> UsageByName:
    return _by_node(tx.execute(_nodes if names is None else select(node_scalars).where(node_scalars.c.node.in_(names))))


def of_unavailable_nodes(tx: Tx) -> UsageByName:
    """Return the part of the ledger that no total may count."""
    names = unavailable_nodes(tx)
    return _by_node(row for row in tx.execute(_blocked_nodes) if row.node in names) if names else {}


def _by_node(rows: Iterable[Any]) -> UsageByName:
    by_node: dict[str, dict[str, CapacityUsage]] = {}
    for row in rows:
        by_node.setdefault(row.node, {})[row.resource] = CapacityUsage(row.capacity, row.allocated)
    return by_node


def unschedulable_nodes(tx: Tx) -> frozenset[str]:
    """Return the names of the nodes that are unschedulable."""
    return frozenset(row.node for row in tx.execute(_blocks))


def unavailable_nodes(tx: Tx) -> frozenset[str]:
    return frozenset(row.node for row in tx.execute(_blocks) if not is_available([row.reason]))


def prices(tx: Tx) -> Mapping[str, float | None]:
    """Return the hourly price of each launched instance by node name. The price is None if it is unknown."""
    return {row.node: row.price for row in tx.execute(_prices)}
