"""Detects nodes that stop sending heartbeats."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import structlog

from rmctl.controllers.runtime.clock_changes import ClockChange, ClockEpoch
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources.durations import format_duration
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store import events, nodes, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.clock")
CHECK_SECONDS = 1.0


class SilenceDetector:
    """Wakes nodes whose silence has begun, once a second. The manager starts and stops it.

    A node that it misses is found by the node's own periodic pass.
    """

    def __init__(self, store: Store, environment: Environment, epoch: ClockEpoch) -> None:
        self._store = store
        self._epoch = epoch
        self._writer = RetryingWriter(store, environment)
        self._seen = 0.0
        self._reported: ClockChange | None = None
        self._task = PeriodicTask(environment, "hearing", self._check, CHECK_SECONDS)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._writer.stop()
        self._task.stop()

    def wake_silent_nodes(self) -> Sequence[str]:
        """Wake the nodes whose silence began since the last check, and return their names.

        Each check begins where the last one ended, so that a clock that is set back leaves no gap.
        """
        started = self._store.heard_since(self._epoch.since())
        self._report_clock_change()
        with self._store.read() as tx:
            now = tx.now
            fell = nodes.newly_silent(tx, after=self._seen, until=now, started=started)
        if fell:
            self._writer.write(partial(_wake, names=fell))
        self._seen = now
        return fell

    def _report_clock_change(self) -> None:
        """Record an event on every pool, since the times of all their jobs are affected."""
        change = self._epoch.change
        if change is not None and change != self._reported:
            self._reported = change
            direction = "forward" if change.seconds > 0 else "back"
            message = f"the clock of the server was set {direction} by {format_duration(abs(change.seconds))}"
            log.warning("the clock was changed", seconds=round(change.seconds, 3))
            self._writer.write(partial(_add_event, event=Event("ClockChanged", message, "Warning")))

    def _check(self) -> None:
        self.wake_silent_nodes()


def _add_event(tx: Tx, event: Event) -> None:
    for pool in resources.list_all(tx, "pool"):
        events.add(tx, pool.ref, pool.uid, event)


def _wake(tx: Tx, names: Sequence[str]) -> None:
    for name in names:
        if resources.contains(tx, Ref("node", name)):
            queue.enqueue(tx, Ref("node", name))
