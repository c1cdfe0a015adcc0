"""Runs the planner to its end in a sandbox, to show what replacing a pool's outdated instances will cost and leave."""

from __future__ import annotations

import math
from typing import get_args

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.improvement.planner import Planner
from rmctl.controllers.planning.improvement.survey import REST_SECONDS, Survey
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.controllers.planning.sandbox import Reconcile, Sandbox
from rmctl.controllers.workloads.disruption.maintenance_windows import next_launch
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_improvement import Action, Reason
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.capacity import proposals
from rmctl.store.db.transaction import Tx


class ReplacementPreview:
    """The sandbox must hold a full copy, because each rehearsal copies from it, and must not have run yet."""

    def __init__(self, sandbox: Sandbox, pool: str) -> None:
        self._sandbox, self._pool = sandbox, pool
        self._outdated = list(self._survey().outdated)
        self._before = self._peak = sandbox.read(lambda reader: reader.hourly_cost(pool))
        sandbox.on_reconcile.append(self._note_cost)

    def run(self) -> Document:
        """The planner has finished once it has outwaited everything that holds it back for a limited time."""
        sandbox, spec = self._sandbox, self._survey().pool.spec
        interval = ImprovementSweeper.interval_seconds
        all_pauses = (interval, interval, max(REST_SECONDS, spec.disruption.quiet_seconds))
        pauses = iter(all_pauses)
        self._wait(0.0)
        while sandbox.may_continue():
            if (action := self._take_action()) is None:
                if (pause := next(pauses, None)) is None:
                    break
                self._wait(pause)
            elif action.reason != "outdated" or action.node in self._outdated:  # maxAgeHours never ends
                pauses = iter(all_pauses)
        return sandbox.write(self._read)

    def _survey(self) -> Survey:
        return self._sandbox.write(self._survey_of)

    def _survey_of(self, tx: Tx) -> Survey:
        pool, fleet = resources.by_name(tx, Pool, self._pool), self._sandbox.fleet
        assert pool is not None
        return Survey(FleetReader(tx, fleet, 0.0), fleet, pool)

    def _note_cost(self, reconcile: Reconcile) -> None:
        if isinstance(reconcile.resource, Node):
            self._peak = max(self._peak, reconcile.reader.hourly_cost(self._pool))

    def _wait(self, seconds: float) -> None:
        """Let the time pass, and then wait for a maintenance window. A sandbox drops the timers that matter here."""

        def list_timed(tx: Tx) -> list[Ref]:
            survey = self._survey_of(tx)
            jobs = (job for job in resources.list_all(tx, "job") if isinstance(job, Job) and job.status.protection)
            return [survey.pool.ref, *(node.ref for node in survey.instances), *(job.ref for job in jobs)]

        sandbox = self._sandbox
        sandbox.skip_to(sandbox.clock.time + seconds)
        survey = self._survey()
        if seconds and (opening := survey.drain_terms(self._pool, survey.pool).next_window) is not None:
            spec = survey.pool.spec
            launch_at = next_launch(spec.disruption.windows, survey.now, spec.lead_seconds)
            sandbox.skip_to(opening if launch_at is None else launch_at)
        sandbox.enqueue(sandbox.write(list_timed))
        sandbox.settle(until=sandbox.clock.time + 1 if seconds else math.inf)  # a short window must not pass

    def _take_action(self) -> Action | None:
        """Run one round of the planner, and return the action that the pool took."""
        started = self._survey().state.started
        if (action := self._sandbox.write(self._propose)) is None:
            return None
        self._sandbox.settle()
        return action if self._survey().state.started > started else None

    def _propose(self, tx: Tx) -> Action | None:
        pool = self._survey_of(tx).pool
        reasons = (reason for reason in get_args(Reason) if reason in pool.spec.disruption.improve)
        findings = tuple(self._planner(tx, pool).propose(reasons))
        if not findings[-1].is_ready:
            return None
        proposal = proposals.Proposal(basis=proposals.basis_of(pool), findings=findings, rehearsed_at=int(tx.now))
        proposals.ROWS.put(tx, pool.name, proposal)
        return findings[-1].action

    def _planner(self, tx: Tx, pool: Pool) -> Planner:
        return Planner(tx, self._sandbox.fleet.copy(), pool, self._sandbox.may_continue)

    def _read(self, tx: Tx) -> Document:
        sandbox, survey = self._sandbox, self._survey_of(tx)
        planner, remaining = self._planner(tx, survey.pool), [name for name in self._outdated if name in survey.nodes]
        left_behind = [
            {"node": name, "reason": planner.find("outdated", name).describe()}
            for name in remaining
            if sandbox.may_continue()
        ]
        document: Document = {
            "pool": self._pool,
            "outdated": len(self._outdated),
            "replaced": len(self._outdated) - len(remaining),
            "perHour": {
                "before": round(self._before, 4),
                "peak": round(self._peak, 4),
                "after": round(survey.reader.hourly_cost(self._pool), 4),
            },
            "unpriced": sum(cost.unpriced for cost in survey.reader.costs(self._pool).values()),
            "leftBehind": left_behind,
        }
        return document | ({"incomplete": sandbox.problem} if sandbox.problem else {})
