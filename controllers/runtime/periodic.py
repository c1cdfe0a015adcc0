"""A background task that calls a function at intervals."""

from __future__ import annotations

from collections.abc import Callable

from rmctl.store.environment import Environment, Task
from rmctl.store.errors import Failed

STOP_TIMEOUT_SECONDS = 5.0
MAX_RETRY_SECONDS = 60.0


class PeriodicTask:
    """Calls `work` repeatedly, waiting `interval_seconds` between calls unless it returns a different delay.

    If a store write fails, the next call resumes the work. Any other exception propagates to the environment:
    production counts it and restarts the task, and the simulation reports a violation.
    """

    def __init__(
        self, environment: Environment, name: str, work: Callable[[], float | None], interval_seconds: float
    ) -> None:
        self._environment = environment
        self._name = name
        self._work = work
        self._interval_seconds = interval_seconds
        self._wakeup = environment.signal()
        self._first_delay_seconds = 0.0
        self._stopped = False
        self._task: Task | None = None

    def start(self, *, immediately: bool = False) -> None:
        """Start the task. By default, the first call happens after one interval."""
        self._first_delay_seconds = 0.0 if immediately else self._interval_seconds
        self._task = self._environment.spawn(self._name, self._run)

    def trigger(self) -> None:
        """Skip the current wait, or the next one if `work` is running. Thread-safe."""
        self._wakeup.set()

    def stop(self) -> None:
        """Stop the task, waiting for the current call to return."""
        self._stopped = True
        self._wakeup.set()
        if self._task is not None:
            self._task.join(STOP_TIMEOUT_SECONDS)

    def _run(self) -> None:
        if self._first_delay_seconds:
            self._wait(self._first_delay_seconds)
        self._first_delay_seconds = min(self._first_delay_seconds, MAX_RETRY_SECONDS)  # for a restart after a failure
        while not self._stopped:
            self._wakeup.clear()
            try:
                delay_seconds = self._work()
                self._environment.record_success(self._name)
            except Failed:
                delay_seconds = None
            self._wait(delay_seconds)

    def _wait(self, seconds: float | None) -> None:
        if not self._stopped:  # `_run` may have cleared the signal that `stop` set
            self._wakeup.wait(self._interval_seconds if seconds is None else seconds)
