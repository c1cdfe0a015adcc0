"""The runtime environment that is injected into the core: clocks, randomness, IDs, tasks and signals."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Protocol


class Signal(Protocol):
    """An event that tasks can wait on, like `threading.Event`."""

    def set(self) -> None: ...
    def clear(self) -> None: ...
    def is_set(self) -> bool: ...
    def wait(self, timeout: float | None = None) -> bool:
        """Wait for up to `timeout` seconds, and return True if the signal was set."""
        ...


class Task(Protocol):
    def join(self, timeout: float | None = None) -> None: ...


class Environment(Protocol):
    """Threads and real clocks in production, greenlets and a virtual clock in simulation."""

    def now(self) -> float:
        """Return the wall-clock time in Unix seconds."""
        ...

    def monotonic(self) -> float:
        """Return seconds since an arbitrary origin. Never decreases."""
        ...

    def cpu_seconds(self) -> float:
        """Return the CPU time that the calling task has used."""
        ...

    def signal(self) -> Signal: ...
    def spawn(self, name: str, target: Callable[[], None]) -> Task: ...
    def record_success(self, task: str) -> None:
        """Note that a task has completed a round of its work, so that its earlier failures no longer count."""
        ...

    def random(self) -> Random:
        """Return the calling task's random number generator."""
        ...

    def token(self) -> str:
        """Return a string with 256 bits of secure randomness."""
        ...

    def uuid(self) -> str: ...
    def in_transaction(self) -> bool: ...
    def enter_transaction(self) -> None:
        """Mark the start of a transaction, during which the simulation treats waits and task switches as errors."""
        ...

    def leave_transaction(self) -> None: ...
