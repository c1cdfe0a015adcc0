"""The database clock.

All servers use it, so that leases are not affected by clock skew.
"""

from __future__ import annotations

from collections.abc import Callable


class DatabaseClock:
    """Tracks the database's time, using the local monotonic clock between readings."""

    def __init__(self, monotonic: Callable[[], float], now: float) -> None:
        self._monotonic = monotonic
        self._offset = now - monotonic()

    def now(self) -> float:
        """Return the current time in Unix seconds."""
        return self._monotonic() + self._offset

    def adjust(self, read: Callable[[], float]) -> None:
        """Apply the smallest correction consistent with a reading, which may have been taken at any point in `read`."""
        before = self._monotonic()
        reading = read()
        self._offset = min(max(self._offset, reading - self._monotonic()), reading - before)
