"""Chooses the job that explains why a bundle or node service is not ready."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.rollout import Halt
from rmctl.resources.names import Ref
from rmctl.resources.status.health import assess


def find_culprit(jobs: Iterable[Job], halt: Halt | None) -> Ref | None:
    """Return the job whose problem matters most, or None if no job has one.

    A halted rollout is a cause itself, unless something other than the new version holds up the job that halted it.
    """
    candidates = []
    for job in jobs:
        ready = conditions.find(job.status.conditions, "Ready")
        if ready is None or (job.spec.is_cron and not job.status.ended):
            continue
        if halt is not None and (job.name != halt.job or ready.cause is None):
            continue
        health = assess("job", job.status.conditions)
        is_problem = health.needs_attention(0.0)
        if health.status != "True" and (is_problem or ready.cause is not None):
            is_optional = not job.spec.requirements.essential
            candidates.append((job.status.kept, not is_problem, is_optional, job.spec.role != "primary", job.ref))
    return min(candidates)[-1] if candidates else None
