"""How long a job's stop can take, for every deadline and estimate that has to allow for one.

A time limit, an end time and a node's shutdown send SIGTERM immediately, so they count only the grace period.
"""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.kinds.job import Job


class StopTime(NamedTuple):
    """The longest time from the stop command to SIGTERM, and from SIGTERM to SIGKILL."""

    wait_seconds: float
    grace_seconds: float

    @property
    def seconds(self) -> float:
        return self.wait_seconds + self.grace_seconds


def longest_stop(job: Job) -> StopTime:
    """Return how long the job can take to stop for an update, a restart or a move."""
    return StopTime(job.spec.max_drain_seconds, job.spec.stop_grace_seconds)
