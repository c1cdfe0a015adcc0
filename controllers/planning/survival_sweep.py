"""The background task that checks each pool's `survive` promise, and stores a changed verdict for its reconcile."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.status_index import StatusEntry, StatusSnapshot
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.loss_forecast import Forecaster, LossForecast, decide_loss, severity
from rmctl.controllers.planning.pool_sweeper import PoolSweeper
from rmctl.controllers.planning.survival import Case, SurvivalCheck, SurvivalOutcome
from rmctl.controllers.planning.survival_verdict import find_victims, judge, may_be_victim
from rmctl.resources.kinds.pool import Pool, PoolSpec
from rmctl.store import changes, resources
from rmctl.store.auth import secrets
from rmctl.store.capacity import survival
from rmctl.store.capacity.survival import SurvivalVerdict
from rmctl.store.cluster import servers
from rmctl.store.db.transaction import Tx

SLICE_SECONDS = 0.5
"""How long one snapshot is used."""
PREVIEW_SECONDS = 5.0
MAX_AGE_SECONDS = 300.0
"""Restart limits and launch backoffs expire without a change to the fleet view."""
PLUGINS = "is not checked, because placement plugins do not run in the background; use `rmctl plan --lose`"


@dataclass
class _Sweep:
    """`inputs` identifies the state at which the sweep began. `outcomes` may be left over from earlier sweeps."""

    inputs: object = None
    generation: object = None
    began_at: float = 0.0
    remaining: list[str] = field(default_factory=list)
    outcomes: dict[str, SurvivalOutcome | LossForecast] = field(default_factory=dict)
    """The quick check's outcome if it has decided the case, and otherwise the preview's."""
    claims: dict[str, object] = field(default_factory=dict)
    """The claims on each case's nodes when it was last tested."""
    forecaster: Forecaster = field(default_factory=Forecaster)


class SurvivalSweeper(PoolSweeper[_Sweep]):
    name = "survival"
    poll_seconds = 1.0
    new_state = _Sweep

    def selects(self, pool: PoolSpec) -> bool:
        return pool.survive is not None

    def advance(self, name: str, sweep: _Sweep) -> None:
        if (verdict := self._advance(name, sweep)) is not None:
            self._store.write(partial(survival.ROWS.put, pool=name, value=verdict))

    def _advance(self, name: str, sweep: _Sweep) -> SurvivalVerdict | None:
        """Return the verdict if it has changed."""
        with self._fleet.planning():
            view_revision = self._fleet.view.revision  # before the snapshot, so that no change is missed
        with self._store.read() as tx:
            pool = resources.by_name(tx, Pool, name)
            if pool is None or pool.spec.survive is None or not servers.is_leader(tx):
                return None
            statuses = self._fleet.status_index.read(tx)
            entries = [entry for entry in statuses.unsettled.values() if entry.pool == name]
            inputs = (view_revision, pool.uid, pool.generation, pool.status.tiers, *_inputs(tx, statuses, entries))
            is_current = inputs == sweep.inputs and 0 <= tx.now - sweep.began_at < MAX_AGE_SECONDS
            if is_current and not sweep.remaining and survival.find(tx, pool):
                return None
        with self._store.read() as tx:
            with self._fleet.planning():  # a preview needs a fleet that matches the snapshot
                revision, fleet = changes.head(tx), self._fleet.copy()
            pool = resources.by_name(tx, Pool, name)
            if pool is None or pool.spec.survive is None:
                return None
            reader, stored = FleetReader(tx, fleet, 0.0), survival.find(tx, pool)
            check = SurvivalCheck(reader, fleet, pool)
            cases = {case.name: case for case in check.cases()}
            if sweep.generation != (pool.uid, pool.generation):
                sweep.generation, sweep.outcomes, sweep.remaining = (pool.uid, pool.generation), {}, []
            if not sweep.remaining:
                sweep.inputs, sweep.began_at = inputs, tx.now
                sweep.remaining = sorted(cases, key=lambda case: _urgency(sweep, fleet, cases[case]))[::-1]
            if fleet.scheduling.plugins:
                sweep.remaining = []
                verdict = SurvivalVerdict(promise=check.promise, reason="Plugins", message=PLUGINS)
                return verdict if verdict != stored else None
            self._test(tx, check, fleet, cases, sweep)
            victims = find_victims(reader, fleet, check, entries)
            if sweep.remaining and not victims and not any(outcome.reason for outcome in sweep.outcomes.values()):
                return None
            verdict = judge(check, victims, self._forecast(tx, fleet, pool, sweep), stored, revision)
        is_known = not verdict.holds or not sweep.remaining
        return verdict if is_known and verdict != stored else None

    def _forecast(self, tx: Tx, fleet: Fleet, pool: Pool, sweep: _Sweep) -> list[LossForecast]:
        now = self._environment.monotonic()
        may_begin, may_continue = (partial(self.has_time, now + limit) for limit in (SLICE_SECONDS, PREVIEW_SECONDS))
        previewed = [each for each in sweep.outcomes.values() if isinstance(each, LossForecast)]
        plain = [(pool, each) for each in sweep.outcomes.values() if isinstance(each, SurvivalOutcome)]
        return sorted(previewed + sweep.forecaster.forecast(tx, fleet, plain, may_begin, may_continue), key=severity)

    def _test(self, tx: Tx, check: SurvivalCheck, fleet: Fleet, cases: dict[str, Case], sweep: _Sweep) -> None:
        deadline = self._environment.monotonic() + SLICE_SECONDS
        sweep.outcomes = {name: outcome for name, outcome in sweep.outcomes.items() if name in cases}
        sweep.claims = {name: claims for name, claims in sweep.claims.items() if name in cases}
        while sweep.remaining and self.has_time(deadline):
            if (case := cases.get(sweep.remaining.pop())) is not None:
                sweep.claims[case.name] = _claims(fleet, case)
                sweep.outcomes[case.name] = outcome = check.test(case)
                if outcome.needs_preview:
                    has_time = partial(self.has_time, self._environment.monotonic() + PREVIEW_SECONDS)
                    sweep.outcomes[case.name] = decide_loss(tx, fleet, check.pool, outcome, has_time)


def _inputs(tx: Tx, statuses: StatusSnapshot, entries: Sequence[StatusEntry]) -> tuple[object, ...]:
    """Return the inputs outside the fleet view: failed nodes and their jobs, held-up work, secrets, and routes."""
    return (
        {(entry.uid, entry.reason) for entry in entries if entry.kind == "node" or may_be_victim(entry)},
        {entry.uid for entry in entries if entry.reason == "WaitingForJob" and entry.node},
        {entry.uid for entry in statuses.unsettled.values() if (entry.kind, entry.reason) == ("bundle", "Broken")},
        [(key.project, key.name, key.key) for key in secrets.list_all(tx)],
        [route.uid for route in statuses.of("route")],
    )


def _urgency(sweep: _Sweep, fleet: Fleet, case: Case) -> tuple[bool, bool]:
    """Sort failing cases first, and then the changed ones."""
    known = sweep.outcomes.get(case.name)
    return known is None or not known.reason, sweep.claims.get(case.name) == _claims(fleet, case)


def _claims(fleet: Fleet, case: Case) -> frozenset[str]:
    return frozenset(claim for node in filter(None, map(fleet.view.node, case.nodes)) for claim in node.claims)
