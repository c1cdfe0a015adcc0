"""The planner's latest proposal for each pool with `disruption.improve`."""

from __future__ import annotations

from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_improvement import Finding
from rmctl.resources.model import Frozen, Instant
from rmctl.store.capacity.pool_rows import PoolRows
from rmctl.store.db.transaction import Tx


class Proposal(Frozen):
    basis: tuple[int, int]
    findings: tuple[Finding, ...]
    rehearsed_at: Instant | None = None
    """Set if an action is ready to start."""


ROWS = PoolRows("proposal/", Proposal)


def basis_of(pool: Pool) -> tuple[int, int]:
    """A proposal is void once the pool's spec has changed or an action has started, so it is taken at most once."""
    return pool.generation, 0 if pool.status.improvement is None else pool.status.improvement.started


def find(tx: Tx, pool: Pool) -> Proposal | None:
    proposal = None if pool.status.improvement is None else ROWS.find(tx, pool.name)
    return proposal if proposal is not None and proposal.basis == basis_of(pool) else None
