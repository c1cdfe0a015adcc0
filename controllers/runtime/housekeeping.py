"""Records usage, and deletes old and orphaned rows in small writes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.store import changes, workflow_runs
from rmctl.store.capacity import placement_log, usage
from rmctl.store.cluster import servers
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.maintenance import removal, retention
from rmctl.store.maintenance.retention import Keys
from rmctl.store.specs import generations, texts
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.upkeep")
DAY_SECONDS = 86_400.0
AT_ONCE = 500
"""Rows deleted by one write."""
Chore = Callable[[Tx], Iterable[Callable[[Tx], None]]]
"""Reads a snapshot, and returns writes that each run in a transaction of their own."""


@dataclass(frozen=True)
class Retention:
    """`revisions` are kept for watches, and checked every `look_seconds`; finished work is kept for `days`."""

    revisions: int = 50_000
    days: float = 30.0
    look_seconds: float = 60.0


class Housekeeping:
    """The task that runs retention. The manager starts and stops it; work that is left is done after the next start."""

    def __init__(self, store: Store, environment: Environment, kept: Retention, chores: Sequence[Chore]) -> None:
        self._chores = chores
        self._store = store
        self._environment = environment
        self._kept = kept
        self._writer = RetryingWriter(store, environment)
        self._task = PeriodicTask(environment, "upkeep", self._run_if_leader, kept.look_seconds)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._writer.stop()
        self._task.stop()

    def run_due(self) -> None:
        """Record usage, drop old revisions, run the chores, and once a day drop everything else that is too old."""
        if hurried := self._writer.write(retention.reschedule_after_clock_change):
            log.warning("the clock was set back", due_now=hurried)
        self._writer.write(usage.record)
        self.compact()
        self.run_chores()
        with self._store.read() as tx:
            swept = retention.swept_at(tx)
        if swept is None or not swept <= self._environment.now() < swept + DAY_SECONDS:
            self.sweep()

    def compact(self) -> int:
        """Drop the revisions that watches can no longer ask for, and return their number."""
        dropped = 0
        while not self._writer.over:
            some = self._writer.write(partial(changes.compact, keep=self._kept.revisions, most=AT_ONCE))
            dropped += some
            if some < AT_ONCE:
                break
        if dropped:
            self._writer.write(placement_log.compact)
        return dropped

    def run_chores(self) -> None:
        for chore in self._chores:
            with self._store.read() as tx:
                writes = list(chore(tx))
            for write in writes:
                self._writer.write(write)

    def sweep(self) -> None:
        """Delete everything that is old enough, and orphans."""
        before = self._environment.now() - self._kept.days * DAY_SECONDS
        with self._store.read() as tx:
            effects, events = retention.old_effects(tx, before), retention.old_events(tx, before)
            strays, unused = removal.find_orphans(tx), texts.unused(tx)
        self._drop(effects, retention.drop_effects)
        self._drop(events, partial(retention.drop_events, before=before))
        for start in range(0, len(unused), AT_ONCE):
            self._writer.write(partial(texts.drop, digests=unused[start : start + AT_ONCE]))
        credentials = self._writer.write(partial(retention.drop_credentials, before=before))
        runs = self._writer.write(partial(workflow_runs.drop_old, before=before, most=AT_ONCE))
        for uid in strays:
            self._writer.write(partial(removal.delete_orphan, uid=uid))
        while self._writer.write(partial(generations.drop_deleted, most=AT_ONCE)) == AT_ONCE:
            pass
        self._writer.write(retention.note_sweep)
        gone = {"effects": len(effects), "events": len(events), "credentials": credentials}
        log.debug("swept", orphans=len(strays), runs=runs, **gone)

    def _drop(self, keys: Keys, drop: Callable[..., None]) -> None:
        for start in range(0, len(keys), AT_ONCE):
            self._writer.write(partial(drop, keys=keys[start : start + AT_ONCE]))

    def _run_if_leader(self) -> None:
        with self._store.read() as tx:
            leads = servers.leads(tx)
        if leads:
            self.run_due()
