"""Computes a pool's totals from its allocations, independently of the rollup."""

from __future__ import annotations

from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


def sum_claims(tx: Tx, pool: str) -> dict[str, int]:
    allocations = [allocation for allocation in ledger.list_allocations(tx) if allocation.pool == pool]
    return {
        "vcpu": sum(allocation.capacity_milli for allocation in allocations),
        "cores": sum(allocation.cores for allocation in allocations),
        "memory": sum(allocation.memory_mib for allocation in allocations),
    }
