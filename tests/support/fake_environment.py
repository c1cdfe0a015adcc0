"""A test environment with real threads, a manual clock and sequential ids."""

from __future__ import annotations

import itertools

from rmctl.controllers.runtime.environment import Threads


class FakeClock(Threads):
    """`time` is in Unix seconds, and advances only when the test sets it."""

    def __init__(self, time: float = 1_000.0) -> None:
        super().__init__()
        self.time = time
        self._count = itertools.count(1)

    def now(self) -> float:
        return self.time

    def token(self) -> str:
        return f"token-{next(self._count)}"

    def uuid(self) -> str:
        return f"00000000-0000-4000-8000-{next(self._count):012d}"


class FrozenClock(FakeClock):
    """Also freezes the monotonic clock, so that measured durations do not depend on machine load."""

    def monotonic(self) -> float:
        return self.time
