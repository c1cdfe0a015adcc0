"""Detects that the wall clock was set."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.store.environment import Environment

JUMP_SECONDS = 1.0
"""If the wall clock moves this much against the monotonic clock, it was set; less is drift."""


class ClockChange(NamedTuple):
    """The wall clock was set at `at`, by the new clock in unix seconds; it was moved `seconds` forward or back."""

    at: float
    seconds: float


class ClockEpoch:
    """The instant since which the wall clock has run steadily: the start of the server, or the last clock change.

    Heartbeat timeouts count from it, or a clock that jumps ahead would expire all of them.
    """

    def __init__(self, environment: Environment, started_at: float) -> None:
        self._environment = environment
        self._since = started_at
        self.change: ClockChange | None = None
        """The last change of the clock since the start of the server."""
        self._offset = environment.now() - environment.monotonic()

    def since(self) -> float:
        """Unix seconds."""
        now = self._environment.now()
        offset = now - self._environment.monotonic()
        if abs(offset - self._offset) > JUMP_SECONDS:
            self._since = now
            self.change = ClockChange(now, offset - self._offset)
        self._offset = offset
        return self._since
