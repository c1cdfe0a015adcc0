"""The deadline of finite or protected work that is on a lost node, and must not or would not run again."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.restart_policy import recent_restarts, restart_limit
from rmctl.controllers.kinds.job.core.view import JobView, NodeState
from rmctl.controllers.workloads.disruption.policy import co_located, is_same_group
from rmctl.resources.job_classes import is_finite, may_repeat, runs_once
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.records.allocation import Allocation


def find_deadline(job: Job, view: JobView, allocation: Allocation, *, is_protected: bool) -> float | None:
    """Return when to give up an instance on a lost node, or None if a replacement need not wait for it."""
    spec = job.spec
    status = job.status
    node = view.node(allocation.node)
    is_work = is_finite(spec, view.awaited_entries)
    is_awaited = is_work or (is_protected and not (spec.node_service or view.keeps_trying))
    if not is_awaited or job.deleting or allocation.instance != instances.wanted(job.uid, status):
        return None
    is_replaceable = not is_work or may_repeat(spec)
    if node.lost_at is None or (is_replaceable and _would_run_again(job, view, node.lost_at)):
        return None
    start = instances.start_of(view, allocation.instance)
    if spec.gang_size is not None:
        start = view.effects.get(instances.parse_id(allocation.instance).begin_key)
    if start is None or not start.attempts:
        return None
    return node.give_up_at


def awaits_report(spec: JobSpec, view: JobView, node: NodeState, now: float) -> bool:
    """Finite work waits even if its lost node is sure to have stopped it, since it may have succeeded before that."""
    return runs_once(spec, view.awaited_entries) and instances.is_expected_back(node, now)


def _would_run_again(job: Job, view: JobView, lost_at: float) -> bool:
    if not job.spec.active or job.spec.placing_stopped:
        return False
    gang = [other for other in view.sibling_jobs if job.spec.gang_size is not None and is_same_group(job, other)]
    restarts = sum(len(recent_restarts(member.status, lost_at)) for member in (job, *gang))
    if job.status.schedule is not None and (run := job.status.schedule.run) is not None:
        restarts = max(restarts, run.failures)  # a run's failures count for longer than an hour
    return restarts < (restart_limit(job.spec, view.pool) or 0)


def has_replica_left(job: Job, view: JobView, node: str) -> bool:
    """Return True if a job that shares a network or volume has another node, and cannot start before this one ends."""
    partners = co_located(job, view.sibling_jobs) if job.spec.shares_replica else ()
    return any(partner.status.node not in (None, node) for partner in partners)
