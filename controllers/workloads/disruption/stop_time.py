"""How long a job's stop can take, for every deadline and estimate that has to allow for one.

A time limit and an end time send SIGTERM immediately, so they count only the grace period.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.controllers.workloads.disruption.stop_chain import StopChain
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import DEFAULT_STOP_GRACE_SECONDS
from rmctl.resources.records.exits import MAX_WARNED_STOP_SECONDS


class StopTime(NamedTuple):
    """The longest time from the stop command to SIGTERM, and from SIGTERM to SIGKILL."""

    wait_seconds: float
    grace_seconds: float
    dependents_seconds: float = 0.0
    """How long the stop command can be held back for the jobs that stop first."""

    @property
    def seconds(self) -> float:
        return self.dependents_seconds + self.wait_seconds + self.grace_seconds

    @property
    def extra_seconds(self) -> float:
        """How much longer than an ordinary stop this one can take. `readyTimeoutSeconds` includes an ordinary stop."""
        return self.wait_seconds + max(self.grace_seconds - DEFAULT_STOP_GRACE_SECONDS, 0.0)


def longest_stop(job: Job, together: Sequence[Job] = ()) -> StopTime:
    """Return how long the job can take to stop for an update, a restart or a move, if `together` stop with it."""
    dependents = dependents_seconds(job, StopChain.of(job, together)) if together else 0.0
    wait_seconds = max(job.spec.max_drain_seconds, warning_seconds(job.spec))
    return StopTime(wait_seconds, job.spec.stop_grace_seconds, dependents)


def warning_seconds(spec: JobSpec) -> float:
    """Return how long SIGTERM waits after the warning, if the stop could not begin ahead of time."""
    return 0.0 if spec.warning is None else min(spec.warning.seconds, MAX_WARNED_STOP_SECONDS)


def dependents_seconds(job: Job, chain: StopChain, margin_seconds: float = 0.0) -> float:
    """Return how long the job's longest chain of dependents can take to stop, with a margin for each link."""
    exits: dict[str, float] = {}
    for dependent in sorted(chain.dependents(job), key=lambda other: -len(chain.needs[other.spec.entry])):
        entry = dependent.spec.entry
        turn = max((seconds for other, seconds in exits.items() if chain.stops_before(other, entry)), default=0.0)
        exits[entry] = max(exits.get(entry, 0.0), turn + longest_stop(dependent).seconds + margin_seconds)
    return max(exits.values(), default=0.0)
