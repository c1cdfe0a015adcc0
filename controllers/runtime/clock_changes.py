"""Detects jumps in the wall clock."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.store.environment import Environment

JUMP_SECONDS = 1.0
"""A shift this large relative to the monotonic clock counts as a jump. Anything smaller is drift."""


class ClockChange(NamedTuple):
    """A wall clock jump of `seconds` (negative if backwards), detected at Unix time `at` on the new clock."""

    at: float
    seconds: float


class ClockEpoch:
    """Tracks how long the wall clock has been stable: since the server started, or since the last jump.

    Heartbeat timeouts count from that time. Otherwise, a forward jump would expire all of them.
    """

    def __init__(self, environment: Environment, started_at: float) -> None:
        self._environment = environment
        self._since = started_at
        self.change: ClockChange | None = None
        """The most recent clock jump since the server started."""
        self._offset = environment.now() - environment.monotonic()

    def since(self) -> float:
        """Check for a jump, and return the Unix time since which the clock has been stable."""
        now = self._environment.now()
        offset = now - self._environment.monotonic()
        if abs(offset - self._offset) > JUMP_SECONDS:
            self._since = now
            self.change = ClockChange(now, offset - self._offset)
        self._offset = offset
        return self._since
