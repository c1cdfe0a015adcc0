"""A simulated process's environment: tasks are greenlets, and IDs and random numbers derive from the seed."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from tests.simulation.model.scheduler import Scheduler, SimSignal, SimTask


class Simulated:
    """Killing the process kills every task spawned through its environment."""

    def __init__(self, scheduler: Scheduler, name: str, *, tick_seconds: float = 0.0) -> None:
        """With `tick_seconds`, no two reconciles happen at the same time, as on a real machine."""
        self.scheduler, self._tick_seconds = scheduler, tick_seconds
        self.name = name
        self._random = Random(scheduler.random.getrandbits(64))

    def now(self) -> float:
        self.scheduler.monotonic += self._tick_seconds * self.scheduler.forbidden
        return self.scheduler.now

    def monotonic(self) -> float:
        return self.scheduler.monotonic

    def cpu_seconds(self) -> float:
        """No task is preempted within a transaction, so all the time that passes there is its own."""
        return self.scheduler.monotonic

    def signal(self) -> SimSignal:
        return self.scheduler.signal()

    def spawn(self, name: str, target: Callable[[], None]) -> SimTask:
        return self.scheduler.spawn(f"{self.name}/{name}", target, self)

    def record_success(self, task: str) -> None:
        """A task's first failure is a violation, so there is nothing to forget."""

    def random(self) -> Random:
        return self._random

    def token(self) -> str:
        return f"{self._random.getrandbits(128):032x}"

    def uuid(self) -> str:
        bits = f"{self._random.getrandbits(128):032x}"
        return f"{bits[:8]}-{bits[8:12]}-4{bits[13:16]}-8{bits[17:20]}-{bits[20:]}"

    def in_transaction(self) -> bool:
        return self.scheduler.forbidden

    def enter_transaction(self) -> None:
        self.scheduler.forbidden = True

    def leave_transaction(self) -> None:
        self.scheduler.forbidden = False
