"""Detects jumps in the wall clock, by comparing it with the monotonic clock."""

from __future__ import annotations

import math
from threading import Lock
from typing import NamedTuple

from rmctl.resources.records.clock_jump import ClockJump
from rmctl.store import clock_jumps
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment

DRIFT_SECONDS = 0.1
JUMP_SECONDS = 1.0
"""A shift this large relative to the monotonic clock counts as a jump. Anything smaller is drift."""
DOUBTFUL_SECONDS = 60.0
MAX_ADVANCES = 16


class ClockChange(NamedTuple):
    """A wall clock jump of `seconds` (negative if backwards), detected at Unix time `at` on the new clock."""

    at: float
    seconds: float


class _Advance(NamedTuple):
    """A forward jump that has not been undone. Offsets are those of the wall clock from the monotonic clock."""

    old_offset: float
    new_offset: float
    reached: float
    """The latest wall time that had passed before the jump."""


class ClockEpoch:
    """Tracks how long the wall clock has been stable: since the server started, or since the last jump.

    Heartbeat timeouts count from that time. Otherwise, a forward jump would expire all of them.
    """

    def __init__(self, environment: Environment, started_at: float) -> None:
        self._environment = environment
        self._since = started_at
        self.change: ClockChange | None = None
        """The most recent clock jump since the server started."""
        self.change_count = 0
        self.jump: ClockJump | None = None
        self.undone_after = math.inf
        """A later time that has passed did so only through a forward jump that this server has seen undone."""
        self._advances: list[_Advance] = []
        self._reached = -math.inf
        """The latest time from which the clock was set back without undoing a forward jump."""
        self._offset = environment.now() - environment.monotonic()
        self._lock = Lock()

    def since(self) -> float:
        """Check for a jump, and return the Unix time since which the clock has been stable."""
        if abs(self._environment.now() - self._environment.monotonic() - self._offset) > DRIFT_SECONDS:
            with self._lock:
                self._measure()
        return self._since

    def sync(self, tx: Tx) -> None:
        """Store the jump that is in doubt. A server that has seen no change adopts the stored one instead."""
        stored = clock_jumps.find(tx)
        with self._lock:
            if self.change is None:
                # A jump in the future was corrected while no server was running.
                self.jump = stored if stored is not None and stored.at <= tx.now + JUMP_SECONDS else None
                if stored is not None and stored.may_be_downtime and stored.is_in_doubt(tx.now):
                    self._follow_gap(stored)
            jump = self.jump
        if jump != stored:
            clock_jumps.put(tx, jump)

    def _follow_gap(self, gap: ClockJump) -> None:
        """Track a start with a clock that may be ahead like a jump that this server has seen."""
        before = gap.at - gap.lead_seconds
        reached = before + clock_jumps.MARK_INTERVAL_SECONDS
        now = self._environment.now()
        is_corrected = before <= now < (before + gap.at) / 2
        if self.jump is not None:
            self._advances = [_Advance(self._offset - gap.lead_seconds, self._offset, reached)]
        elif is_corrected:
            self._reached = self.undone_after = max(reached, now)

    def _measure(self) -> None:
        now = self._environment.now()
        offset = now - self._environment.monotonic()
        if abs(offset - self._offset) > JUMP_SECONDS:
            self._since = now
            self.change = ClockChange(now, offset - self._offset)
            self.jump = _after_change(self.jump, self.change)
            self._track_advances(now - offset, offset)
            self.change_count += 1
        self._offset = offset

    def _track_advances(self, monotonic: float, offset: float) -> None:
        """A forward jump is undone once the clock is closer to its old setting than to the new one."""
        reached = max(self._reached, monotonic + self._offset)
        if offset > self._offset:
            self._advances = [*self._advances, _Advance(self._offset, offset, reached)][-MAX_ADVANCES:]
        elif undone := [each for each in self._advances if offset < (each.old_offset + each.new_offset) / 2]:
            self._advances = [each for each in self._advances if each not in undone]
            self._reached = self.undone_after = max(undone[0].reached, monotonic + undone[0].old_offset)
        else:
            self._reached, self.undone_after = reached, max(self.undone_after, reached)


def _after_change(jump: ClockJump | None, change: ClockChange) -> ClockJump | None:
    if jump is not None and not jump.is_in_doubt(change.at - change.seconds):
        jump = None
    lead_seconds = max(0.0, change.seconds + (0.0 if jump is None else jump.lead_seconds))
    if change.seconds > DOUBTFUL_SECONDS:
        return ClockJump(change.at, change.seconds, lead_seconds)
    return None if jump is None else jump._replace(at=jump.at + change.seconds, lead_seconds=lead_seconds)
