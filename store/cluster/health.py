"""Tracks whether a server can write to its shared database, and if not, why."""

from __future__ import annotations

from threading import Lock

import structlog

from rmctl.store.errors import Failed

log = structlog.get_logger("rmctl.store")
TIMEOUT_SECONDS = 10.0


class WriterHealth:
    """Retains the writer's latest failure until the next success, and logs each transition.

    After a timeout it also acts as a circuit breaker: until the writer's probe succeeds, calls fail immediately instead
    of queueing up and timing out one after another.
    """

    def __init__(self, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        self.timeout_seconds = timeout_seconds
        """The timeout for each database call."""
        self.problem = ""
        """The latest error message, or an empty string while writes succeed."""
        self.writes_suspended = False
        self._reads_suspended = False
        self._lock = Lock()

    def record_failure(self, error: BaseException) -> None:
        with self._lock:
            if not self.writes_suspended:  # the first cause is more useful than the errors that follow from it
                self._set_problem(str(error))

    def record_success(self) -> None:
        with self._lock:
            if not self.writes_suspended:
                self._set_problem("")

    def suspend(self, error: BaseException, *, reads: bool = True) -> None:
        with self._lock:
            self._set_problem(str(error))
            self.writes_suspended, self._reads_suspended = True, reads

    def update_cause(self, error: BaseException) -> None:
        with self._lock:
            self._set_problem(str(error))

    def resume(self) -> None:
        with self._lock:
            self.writes_suspended = self._reads_suspended = False
            self._set_problem("")

    def write_error(self) -> Failed | None:
        """Return the error to fail a write with if writes are suspended, otherwise None."""
        with self._lock:
            return Failed(self.problem) if self.writes_suspended else None

    def check_reads(self) -> None:
        """Raise Failed if reads are suspended."""
        with self._lock:
            if self._reads_suspended:
                raise Failed(self.problem)

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.warning("this server cannot write to its database", error=problem)
        elif self.problem and not problem:
            log.info("this server can write to its database again")
        self.problem = problem
