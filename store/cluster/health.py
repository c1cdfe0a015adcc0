"""Whether a server can write to its shared database, and why not."""

from __future__ import annotations

from threading import Lock

import structlog

from rmctl.store.errors import Failed

log = structlog.get_logger("rmctl.store")
TIMEOUT_SECONDS = 10.0


class Health:
    """Remembers the latest failure of the writer until the next success, and logs each change.

    After a timeout it is also a circuit breaker: calls fail immediately, instead of queueing up to wait for one timeout
    each, until the writer's probe succeeds.
    """

    def __init__(self, timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        self.timeout_seconds = timeout_seconds
        """The deadline of each call to the database."""
        self.problem = ""
        """Empty while writes succeed."""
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

    def refusal(self) -> Failed | None:
        """The error for a write that must not be attempted now."""
        with self._lock:
            return Failed(self.problem) if self.writes_suspended else None

    def check_reads(self) -> None:
        """Raises Failed while reads are suspended."""
        with self._lock:
            if self._reads_suspended:
                raise Failed(self.problem)

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            log.warning("this server cannot write to its database", error=problem)
        elif self.problem and not problem:
            log.info("this server can write to its database again")
        self.problem = problem
