"""Metrics for the number and duration of finished migrations."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import get_args

from prometheus_client import CollectorRegistry, Counter, Histogram

from rmctl.resources.kinds.job import MOVE_ENDS
from rmctl.resources.kinds.migration import Migration, Strategy
from rmctl.store.notifications import EventRecorded, ResourceWritten
from rmctl.store.store import Store

DURATION_BUCKETS_SECONDS = (1, 2, 5, 10, 30, 60, 120, 300, 600, 1800)
END_EVENTS = ("MigrationCompleted", "MigrationAborted")
"""Every migration records one of these events in the same commit as its outcome."""


class MoveMetrics:
    """Counts migrations since server startup, based on store notifications."""

    def __init__(self, store: Store, registry: CollectorRegistry) -> None:
        labels = ("strategy", "outcome")
        self._moves = Counter("rm_moves", "Finished migrations by strategy and outcome.", labels, registry=registry)
        self._seconds = Histogram(
            "rm_move_seconds",
            "Duration of successful moves.",
            ("strategy",),
            buckets=DURATION_BUCKETS_SECONDS,
            registry=registry,
        )
        for strategy in get_args(Strategy):
            self._seconds.labels(strategy)
            for outcome in sorted(MOVE_ENDS):
                self._moves.labels(strategy, outcome)
        store.subscribe(self._on_commit)

    def _on_commit(self, notifications: Sequence[object]) -> None:
        for migration in finished(notifications):
            status = migration.status
            if status.strategy is None or status.outcome is None:
                continue
            self._moves.labels(status.strategy, status.outcome).inc()
            if status.outcome == "done":
                self._seconds.labels(status.strategy).observe(duration(migration))


def finished(notifications: Sequence[object]) -> Iterator[Migration]:
    """Yield the migrations that finished in this commit. Later writes to the same migration are not counted."""
    ended = {
        notification.ref
        for notification in notifications
        if isinstance(notification, EventRecorded) and notification.type in END_EVENTS
    }
    written = (
        {
            notification.resource.ref: notification.resource
            for notification in notifications
            if isinstance(notification, ResourceWritten)
        }
        if ended
        else {}
    )
    for ref in ended:
        migration = written.get(ref)
        if isinstance(migration, Migration):
            yield migration


def duration(migration: Migration) -> float:
    """Return the seconds between the start of the first phase and the start of the last phase."""
    phases = migration.status.phases
    return phases[-1].started_at - phases[0].started_at if phases else 0.0
