"""The background task that stores a proposal for each pool with `disruption.improve`."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import partial
from typing import get_args

from rmctl.controllers.fleet.tier_rollouts.view import rollouts_of
from rmctl.controllers.planning.improvement.planner import Planner
from rmctl.controllers.planning.pool_sweeper import PoolSweeper
from rmctl.resources.kinds.pool import Pool, PoolSpec
from rmctl.resources.kinds.pool_improvement import Reason
from rmctl.resources.names import Ref
from rmctl.store import changes, resources
from rmctl.store.capacity import proposals
from rmctl.store.cluster import servers
from rmctl.store.db.transaction import Tx

TIME_LIMIT_SECONDS = 45.0
"""Shorter than the age at which a pool ignores a proposal."""


@dataclass
class _Sweep:
    inputs: object = None
    planned_at: float = -math.inf
    rejected_at: dict[str, float] = field(default_factory=dict)
    wake_at: float | None = None
    awaited: dict[Ref, int | None] = field(default_factory=dict)
    """The version of each resource that was in the way."""


class ImprovementSweeper(PoolSweeper[_Sweep]):
    name = "improvement"
    poll_seconds = 5.0
    new_state = _Sweep
    interval_seconds = 300.0
    urgent_interval_seconds = 30.0
    """The interval while `makeRoom` may help a waiting job."""

    def selects(self, pool: PoolSpec) -> bool:
        return bool(pool.disruption.improve)

    def advance(self, name: str, sweep: _Sweep) -> None:
        with self._store.read() as tx:
            if not self._is_due(tx, resources.by_name(tx, Pool, name), sweep):
                return
        with self._store.read() as tx:
            with self._fleet.planning():
                changes.head(tx)  # SQLite takes the snapshot at the first read
                fleet = self._fleet.copy()
            if (pool := resources.by_name(tx, Pool, name)) is None or not self._is_due(tx, pool, sweep):
                return
            sweep.inputs, sweep.planned_at = _inputs(pool), tx.now
            deadline = self._environment.monotonic() + TIME_LIMIT_SECONDS
            planner = Planner(tx, fleet, pool, partial(self.has_time, deadline))
            planner.rejected_at.update(item for item in sweep.rejected_at.items() if item[0] in fleet.nodes.by_name)
            findings = tuple(planner.propose(each for each in get_args(Reason) if each in pool.spec.disruption.improve))
            sweep.rejected_at, sweep.wake_at = planner.rejected_at, planner.wake_at
            sweep.awaited = {ref: _version(tx, ref) for ref in planner.awaited}
            at = int(tx.now) if any(finding.is_ready for finding in findings) else None
            proposal = proposals.Proposal(basis=proposals.basis_of(pool), findings=findings, rehearsed_at=at)
            if proposal == proposals.find(tx, pool):
                return
        self._store.write(partial(proposals.ROWS.put, pool=name, value=proposal))

    def _is_due(self, tx: Tx, pool: Pool | None, sweep: _Sweep) -> bool:
        if pool is None or pool.status.improvement is None or pool.status.improvement.current is not None:
            return False
        is_urgent = "makeRoom" in pool.spec.disruption.improve and pool.status.waiting_jobs
        interval = self.urgent_interval_seconds if is_urgent else self.interval_seconds
        is_recent = sweep.inputs == _inputs(pool) and 0 <= tx.now - sweep.planned_at < interval
        is_recent = is_recent and (sweep.wake_at is None or tx.now < sweep.wake_at)
        is_recent = is_recent and all(_version(tx, ref) == version for ref, version in sweep.awaited.items())
        return not is_recent and pool.generation == pool.status.observed_generation and servers.is_leader(tx)


def _version(tx: Tx, ref: Ref) -> int | None:
    resource = resources.find(tx, ref)
    return None if resource is None else resource.resource_version


def _inputs(pool: Pool) -> object:
    """Return what cuts the interval short: a new spec, an action's end, a rollout's step, or a node that joins."""
    fixed = pool.spec.fixed_tier
    return (
        pool.uid,
        proposals.basis_of(pool),
        [tier.nodes for tier in pool.status.tiers if fixed and tier.name == fixed.name],
        [(each.version, each.phase, each.canary, each.halt, each.outdated) for each in rollouts_of(pool)],
    )
