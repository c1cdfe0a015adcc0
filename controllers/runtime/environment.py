"""The environment of production: threads, real clocks, the operating system's randomness."""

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

import structlog

log = structlog.get_logger("rmctl.task")
SWITCH_SECONDS = 0.0005
"""Threads must yield this often so that the event loop answers within milliseconds beside busy ones."""
COLLECT_AFTER = 20_000
"""New objects between two garbage collections: most objects of a server die at once or live long."""
AGAIN_SECONDS = 1.0


def settle_in() -> None:
    """Set the interpreter up for a process of many threads that runs for long."""
    sys.setswitchinterval(SWITCH_SECONDS)
    gc.set_threshold(COLLECT_AFTER)
    gc.freeze()
    gc.enable()


class Threads:
    """The production environment: tasks are threads, and the time is the machine's.

    A task that fails is restarted, since a server without one of its workers would look healthy and do less.
    """

    def __init__(self) -> None:
        self._local = threading.local()

    def now(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()

    def signal(self) -> FifoEvent:
        return FifoEvent()

    def spawn(self, name: str, target: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            while True:
                try:
                    return target()
                except BaseException:  # also SystemExit: the task is needed
                    log.exception("task failed", task=name)
                    time.sleep(AGAIN_SECONDS)

        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        return thread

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
    """An event that wakes its waiters one after the other.

    It is a lock that is held while the event is not set; each waiter that acquires it releases it for the next.
    `threading.Event` wakes all waiters together, which makes a write cost half as much again with 64 callers. Only a
    sole waiter may clear it.
    """

    __slots__ = ("_lock", "_open")

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self._lock.acquire()
        self._open = False

    def set(self) -> None:
        if not self._open:
            self._open = True
            self._pass_on()

    def clear(self) -> None:
        self._open = False
        self._lock.acquire(blocking=False)

    def is_set(self) -> bool:
        return self._open

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds, and return whether the event is set."""
        if timeout is not None:
            if not self.is_set() and self._lock.acquire(timeout=timeout) and self.is_set():
                self._pass_on()
            return self.is_set()
        while not self.is_set():
            self._lock.acquire()
            if self.is_set():
                self._pass_on()
        return True

    def _pass_on(self) -> None:
        with suppress(RuntimeError):  # another thread has released it already
            self._lock.release()
