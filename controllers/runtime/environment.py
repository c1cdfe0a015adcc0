"""The production environment: threads, real clocks and operating system randomness."""

from __future__ import annotations

import gc
import random
import secrets
import sys
import threading
import time
import uuid
from _thread import allocate_lock
from collections.abc import Callable
from contextlib import suppress

from rmctl.controllers.runtime.task_failures import TaskFailures

SWITCH_SECONDS = 0.0005
"""The GIL switch interval. It is short so that the event loop stays responsive alongside busy threads."""
GC_THRESHOLDS = (50_000, 2, 10)
"""Young collections are infrequent, because each one traverses the messages in flight on every agent's stream."""
RESTART_DELAY_SECONDS = 1.0


def tune_interpreter() -> None:
    """Tune the interpreter for a long-running process with many threads."""
    sys.setswitchinterval(SWITCH_SECONDS)
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()
    gc.enable()


class Threads:
    """The production environment, which runs tasks as threads and uses the system clock.

    Failed tasks are restarted, since a server that is missing a worker would still look healthy.
    """

    def __init__(self) -> None:
        self._local = threading.local()
        self.failures = TaskFailures(time.monotonic)

    def now(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()

    def cpu_seconds(self) -> float:
        return time.thread_time()

    def signal(self) -> FifoEvent:
        return FifoEvent()

    def spawn(self, name: str, target: Callable[[], None]) -> threading.Thread:
        import structlog  # noqa: PLC0415  runners use only the clock, and start a third faster without it

        log = structlog.get_logger("rmctl.task")

        def run() -> None:
            while True:
                try:
                    return target()
                except BaseException as error:  # including SystemExit, since the task must keep running
                    log.exception("task failed", task=name)
                    self.failures.add(name, error)
                    time.sleep(RESTART_DELAY_SECONDS)

        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        return thread

    def record_success(self, task: str) -> None:
        self.failures.clear(task)

    def random(self) -> random.Random:
        generator: random.Random | None = getattr(self._local, "random", None)
        if generator is None:
            generator = self._local.random = random.Random(secrets.randbits(64))
        return generator

    def token(self) -> str:
        return secrets.token_urlsafe(32)

    def uuid(self) -> str:
        return str(uuid.uuid4())

    def in_transaction(self) -> bool:
        return bool(getattr(self._local, "writing", False))

    def enter_transaction(self) -> None:
        self._local.writing = True

    def leave_transaction(self) -> None:
        self._local.writing = False


class FifoEvent:
    """An event that wakes its waiters one at a time.

    It is implemented as a lock that is held while the event is unset. Each waiter acquires the lock and then releases
    it for the next. `threading.Event` wakes all waiters simultaneously, which makes writes 50% more expensive with 64
    callers. The event may be cleared only if there is a single waiter.
    """

    __slots__ = ("_lock", "_open")

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self._lock.acquire()
        self._open = False

    def set(self) -> None:
        if not self._open:
            self._open = True
            self._wake_next()

    def clear(self) -> None:
        self._open = False
        self._lock.acquire(blocking=False)

    def is_set(self) -> bool:
        return self._open

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds, and return True if the event is set."""
        if timeout is not None:
            if not self.is_set() and self._lock.acquire(timeout=timeout) and self.is_set():
                self._wake_next()
            return self.is_set()
        while not self.is_set():
            self._lock.acquire()
            if self.is_set():
                self._wake_next()
        return True

    def _wake_next(self) -> None:
        with suppress(RuntimeError):  # another thread has already released it
            self._lock.release()
