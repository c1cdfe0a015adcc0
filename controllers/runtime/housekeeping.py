"""Records usage, and deletes old and orphaned rows in small batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from rmctl.controllers.runtime.clock_changes import ClockEpoch
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.store import changes, clock_jumps, workflow_runs
from rmctl.store.auth import earlier_values, secret_retention
from rmctl.store.auth.secrets import SecretFiles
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
DELETE_BATCH_SIZE = 500
"""The maximum number of rows deleted per write."""
Chore = Callable[[Tx], Iterable[Callable[[Tx], None]]]
"""Reads a snapshot and returns a list of writes, each of which runs in its own transaction."""


@dataclass(frozen=True)
class Retention:
    """The retention policy. `revisions` limits the changes retained for watches; `days`, the age of finished work."""

    revisions: int = 50_000
    days: float = 30.0
    interval_seconds: float = 60.0


class Housekeeping:
    """The background task that enforces retention. Work left unfinished at shutdown resumes after the next start."""

    def __init__(
        self,
        store: Store,
        environment: Environment,
        policy: Retention,
        chores: Sequence[Chore],
        secrets: SecretFiles | None = None,
        epoch: ClockEpoch | None = None,
    ) -> None:
        self._epoch = epoch
        self._secrets = secrets
        self._chores = chores
        self._store = store
        self._environment = environment
        self._policy = policy
        self._writer = RetryingWriter(store, environment)
        self._task = PeriodicTask(environment, "upkeep", self._run_if_leader, policy.interval_seconds)

    def check_clock(self, tx: Tx) -> None:
        """Called when the server starts, before anything else acts on the time."""
        clock_jumps.doubt_gap(tx, retention.swept_at(tx), tolerance_seconds=2 * self._policy.interval_seconds)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._writer.stop()
        self._task.stop()

    def run_due(self) -> None:
        """Record usage, run the chores and compact old revisions. Once a day, also delete all other expired data."""
        if rescheduled := self._writer.write(retention.reschedule_after_clock_change):
            log.warning("system clock moved backwards", due_now=rescheduled)
        self._store_clock_jump()
        self._writer.write(clock_jumps.mark_time)
        with self._store.read() as tx:
            jump = clock_jumps.find_in_doubt(tx)
        if jump is not None and jump.lead_seconds > DAY_SECONDS:
            return  # days of usage that were charged by mistake could not be taken back; a later call catches up
        self._writer.write(usage.record)
        self.run_chores()  # first, because one of them reads the placement log
        self.delete_retired_values()
        self.compact()
        self._store_clock_jump()
        with self._store.read() as tx:
            if clock_jumps.find_in_doubt(tx) is not None:
                return  # a sweep would delete nothing now, and the next one would be a day away
            swept = retention.swept_at(tx)
        if swept is None or not swept <= self._environment.now() < swept + DAY_SECONDS:
            self.sweep()

    def _store_clock_jump(self) -> None:
        """The reconcile loop may not have noticed it yet."""
        if self._epoch is not None:
            self._epoch.since()
            if self._epoch.jump is not None:
                self._writer.write(self._epoch.sync)

    def compact(self) -> int:
        """Delete the revisions that are beyond the watch retention limit, and return how many were deleted."""
        dropped = 0
        while not self._writer.stopped:
            count = self._writer.write(
                partial(changes.compact, keep=self._policy.revisions, batch_size=DELETE_BATCH_SIZE)
            )
            dropped += count
            if count < DELETE_BATCH_SIZE:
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

    def delete_retired_values(self) -> None:
        """A password that has been replaced must not wait for the daily sweep."""
        with self._store.read() as tx:
            retired = secret_retention.list_retired(tx, earlier_values.list_all(tx))
        if self._secrets is not None and retired:
            self._writer.write(partial(secret_retention.delete_retired, files=self._secrets, values=retired))

    def sweep(self) -> None:
        """Delete all expired and orphaned rows."""
        with self._store.read() as tx:
            before = clock_jumps.expiry_cutoff(tx, self._policy.days * DAY_SECONDS)
            effects, events = retention.old_effects(tx, before), retention.old_events(tx, before)
            orphans, unused = removal.find_orphans(tx), texts.unused(tx)
        self._drop(effects, retention.drop_effects)
        self._drop(events, partial(retention.drop_events, before=before))
        for start in range(0, len(unused), DELETE_BATCH_SIZE):
            self._writer.write(partial(texts.drop, digests=unused[start : start + DELETE_BATCH_SIZE]))
        credentials = self._writer.write(partial(retention.drop_credentials, before=before))
        runs = self._drop_all(partial(workflow_runs.drop_old, before=before))
        for uid in orphans:
            self._writer.write(partial(removal.delete_orphan, uid=uid))
        self._drop_all(generations.drop_deleted)
        with self._store.read() as tx:  # the search reads every spec, so keep it out of the writer if possible
            unused_keys = secret_retention.list_unused(tx)
        if self._secrets is not None and unused_keys:
            for project, name, key in secret_retention.collect_garbage(self._secrets, self._writer.write):
                log.info("deleted an unused secret key", project=project, secret=name, key=key)
        self._writer.write(retention.record_sweep)
        deleted = {"effects": len(effects), "events": len(events), "credentials": credentials}
        log.debug("swept", orphans=len(orphans), runs=runs, **deleted)

    def _drop(self, keys: Keys, drop: Callable[..., None]) -> None:
        for start in range(0, len(keys), DELETE_BATCH_SIZE):
            self._writer.write(partial(drop, keys=keys[start : start + DELETE_BATCH_SIZE]))

    def _drop_all(self, drop: Callable[..., int]) -> int:
        """Call `drop` until it deletes less than a full batch, and return the number of rows deleted."""
        total = 0
        while True:
            count = self._writer.write(partial(drop, limit=DELETE_BATCH_SIZE))
            total += count
            if count < DELETE_BATCH_SIZE:
                return total

    def _run_if_leader(self) -> None:
        with self._store.read() as tx:
            leads = servers.is_leader(tx)
        if leads:
            self.run_due()
