"""Detects nodes that stop sending heartbeats."""

from __future__ import annotations

from collections.abc import Callable, Sequence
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
    """Checks once per second for nodes that have stopped responding, and enqueues them.

    The manager starts and stops the detector. If it misses a node, that node's periodic reconcile acts as a fallback.
    """

    def __init__(
        self, store: Store, environment: Environment, epoch: ClockEpoch, min_timeout: Callable[[], float] = lambda: 0.0
    ) -> None:
        self._min_timeout = min_timeout
        self._store = store
        self._epoch = epoch
        self._writer = RetryingWriter(store, environment)
        self._checked_until = 0.0
        self._reported: ClockChange | None = None
        self._task = PeriodicTask(environment, "hearing", self._check, CHECK_SECONDS)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._writer.stop()
        self._task.stop()

    def enqueue_silent_nodes(self) -> Sequence[str]:
        """Enqueue the nodes that became unresponsive since the last check, and return their names.

        Each check resumes where the previous one ended, so setting the clock back does not leave a gap.
        """
        started = self._store.listening_since(self._epoch.since())
        self._report_clock_change()
        with self._store.read() as tx:
            now = tx.now
            names = nodes.newly_silent(
                tx, after=self._checked_until, until=now, started=started, min_timeout=self._min_timeout()
            )
        if names:
            self._writer.write(partial(_enqueue_nodes, names=names))
        self._checked_until = now
        return names

    def _report_clock_change(self) -> None:
        """Record an event on every pool, since a clock change affects the timing of all jobs."""
        change = self._epoch.change
        if change is not None and change != self._reported:
            self._reported = change
            direction = "forward" if change.seconds > 0 else "back"
            message = f"the server's clock was set {direction} by {format_duration(abs(change.seconds))}"
            log.warning("system clock changed", seconds=round(change.seconds, 3))
            self._writer.write(partial(_add_event, event=Event("ClockChanged", message, "Warning")))

    def _check(self) -> None:
        self.enqueue_silent_nodes()


def _add_event(tx: Tx, event: Event) -> None:
    for pool in resources.list_all(tx, "pool"):
        events.add(tx, pool.ref, pool.uid, event)


def _enqueue_nodes(tx: Tx, names: Sequence[str]) -> None:
    for name in names:
        if resources.contains(tx, Ref("node", name)):
            queue.enqueue(tx, Ref("node", name))
