"""Totals a pool's queue and its projects' usage, for the pool's status."""

from __future__ import annotations

from rmctl.controllers.scheduling.backlog import Backlog
from rmctl.placement.usage import SHARED_RESOURCES
from rmctl.resources.kinds.pool_queue import PoolQueueStatus, ProjectStatus


def queue_status(backlog: Backlog, pool: str, now: float) -> PoolQueueStatus | None:
    """Return None if the pool has no `queue`."""
    policy = backlog.policy
    if policy is None:
        return None
    usage, (queued, unschedulable) = backlog.view.usage(pool), backlog.count_jobs()
    projects = []
    for name in sorted(usage.projects() | queued.keys()):
        weight, limits = policy.weight_of(name), policy.limits_of(name)
        used = {resource: usage.used(name, resource, now) / 1000 for resource in (*SHARED_RESOURCES, *limits)}
        share = round(backlog.share(name, now), 6)
        projects.append(
            ProjectStatus(name=name, share=share, weight=weight, used=used, limits=limits, queued_jobs=queued[name])
        )
    return PoolQueueStatus(queued_jobs=queued.total(), unschedulable_jobs=unschedulable, projects=tuple(projects))
