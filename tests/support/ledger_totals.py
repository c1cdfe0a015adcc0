"""Reads the ledger's totals for a node, and recomputes a pool's from its allocations."""

from __future__ import annotations

from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


def node_capacity(tx: Tx, node: str) -> dict[str, tuple[int, int, int]]:
    """Return a node's (total, allocatable, allocated) amounts by resource."""
    return {row.resource: (row.total, row.capacity, row.allocated) for row in tx.execute(ledger._scalars, {"n": node})}


def sum_claims(tx: Tx, pool: str) -> dict[str, int]:
    allocations = [allocation for allocation in ledger.list_allocations(tx) if allocation.pool == pool]
    return {
        "vcpu": sum(allocation.capacity_milli for allocation in allocations),
        "cores": sum(allocation.cores for allocation in allocations),
        "memory": sum(allocation.memory_mib for allocation in allocations),
    }
