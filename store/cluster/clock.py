"""The clock of the database, which all of its servers go by, so that no lease depends on two clocks."""

from __future__ import annotations

from collections.abc import Callable


class DatabaseClock:
    """Runs with the monotonic clock of this machine between two readings of the database."""

    def __init__(self, monotonic: Callable[[], float], now: float) -> None:
        self._monotonic = monotonic
        self._offset = now - monotonic()

    def now(self) -> float:
        """Unix seconds."""
        return self._monotonic() + self._offset

    def adjust(self, read: Callable[[], float]) -> None:
        """Change the clock as little as the reading requires. It was taken at some point of a call of any length."""
        before = self._monotonic()
        reading = read()
        self._offset = min(max(self._offset, reading - self._monotonic()), reading - before)
