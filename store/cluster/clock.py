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
        """Call `read` to get the database's time, and correct the offset by as little as possible.

        The database may have sampled its clock at any point during the call, so the result only bounds the offset.
        """
        before = self._monotonic()
        reading = read()
        self._offset = min(max(self._offset, reading - self._monotonic()), reading - before)
