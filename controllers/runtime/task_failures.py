"""Counts the consecutive failures of a server's background tasks."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from rmctl.store.errors import Failed

LASTING_FAILURES = 3
FORGET_SECONDS = 900.0
"""The time without a failure after which a task has recovered. An endless loop never reports success."""


class _Streak(NamedTuple):
    failures: int
    last_at: float
    error: str


class TaskFailures:
    """Each task writes only its own entry, so no lock is needed."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._streaks: dict[str, _Streak] = {}

    def add(self, task: str, error: BaseException) -> None:
        if isinstance(error, Failed):  # a database outage is a problem of its own
            return
        streak = self._streaks.get(task)
        earlier = streak.failures if streak is not None and self._is_recent(streak) else 0
        # Viewers and alerts see the text, and an arbitrary exception may quote a spec or a secret.
        text = str(error) if isinstance(error, OSError) and error.errno else type(error).__name__
        self._streaks[task] = _Streak(earlier + 1, self._monotonic(), text)

    def clear(self, task: str) -> None:
        self._streaks.pop(task, None)

    def list_lasting(self) -> dict[str, str]:
        """Return the latest error of each task that keeps failing."""
        return {
            task: streak.error
            for task, streak in self._streaks.copy().items()
            if streak.failures >= LASTING_FAILURES and self._is_recent(streak)
        }

    def _is_recent(self, streak: _Streak) -> bool:
        return self._monotonic() - streak.last_at < FORGET_SECONDS
