"""A forward jump of the server's wall clock, which may be an error or the correction of one."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.durations import HOUR


class ClockJump(NamedTuple):
    """The jump is in doubt for an hour. `at` is a Unix time on the clock as it is set now."""

    at: float
    seconds: float
    lead_seconds: float
    """How far the clock is still ahead of where it would be without this jump, and those in doubt before it."""
    may_be_downtime: bool = False
    """The clock advanced while no server was running."""

    @property
    def doubted_until(self) -> float:
        return self.at + HOUR

    def is_in_doubt(self, now: float) -> bool:
        return now < self.doubted_until

    def postponed(self, deadline: float) -> float:
        """Return the wall time at which the deadline has passed even without the jump, or the doubt is over."""
        return max(deadline, min(deadline + self.lead_seconds, self.doubted_until))
