"""Gets failing jobs off the instances that an undo or a fix has abandoned.

The instances only refuse new jobs, so a job that crashes restarts elsewhere. A job that would stay down is named in the
rollout's `retried`, and its own reconcile asks the gate for another attempt.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rmctl.controllers.fleet.tier_rollouts.view import RolloutView, is_pinned, rollouts_of
from rmctl.controllers.scheduling.backlog import is_unschedulable
from rmctl.controllers.workloads.disruption.policy import is_movable
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.tier_rollout import RetriedAttempt, TierRollout
from rmctl.resources.model import updated
from rmctl.resources.names import Ref

RECOVERED_SECONDS = 600.0
"""The time since its last crash after which a job no longer counts as failing."""


class Rescue(NamedTuple):
    rollout: TierRollout
    cordoned: tuple[str, ...] = ()
    enqueue: tuple[Ref, ...] = ()


def rescue(previous: TierRollout | None, rollout: TierRollout, view: RolloutView, now: float) -> Rescue:
    """Each job is retried at most once per rollout, so that its restart limit still ends a crash loop."""
    free = [job for job in view.jobs.values() if _may_leave(job)]
    nodes = [name for name in rollout.abandoned if name not in view.pinned]
    down = [job for job in free if _is_down_on(job, nodes)]
    if previous is not None and _is_abandoned(previous, rollout):
        down += _dropped_on_terminated_instances(previous, free, view)
    known = {each.job for each in rollout.retried}
    new = [job for job in down if job.uid not in known]
    rollout = updated(rollout, retried=(*rollout.retried, *map(_current_attempt, new)))
    leaving = {job.uid for job in down if _current_attempt(job) in rollout.retried}
    failing = [job for job in free if job.uid in leaving or _is_failing(job, rollout, now)]
    # A job without any other node may come back, unless an empty instance is about to make way for a new one.
    if not failing or (any(map(is_unschedulable, failing)) and view.empty.isdisjoint(nodes)):
        nodes = []
    return Rescue(rollout, tuple(nodes), tuple(job.ref for job in new))


def is_retried(job: Job, pool: Pool) -> bool:
    """Return True if the pool wants the job to give up its current attempt."""
    return any(rollout.retried and _current_attempt(job) in rollout.retried for rollout in rollouts_of(pool))


def _current_attempt(job: Job) -> RetriedAttempt:
    return RetriedAttempt(job=job.uid, run_generation=job.status.run_generation, attempt=job.status.attempt)


def _is_abandoned(previous: TierRollout, rollout: TierRollout) -> bool:
    """Return True if the rollout has just replaced one that had halted, or has returned to the earlier settings."""
    is_return = previous.last_good is not None and rollout.last_good is None
    return previous.version != rollout.version and rollout.halt is None and (previous.halt is not None or is_return)


def _may_leave(job: Job) -> bool:
    return job.spec.active and not (job.deleting or job.spec.runs_to_completion or is_pinned(job))


def _is_down_on(job: Job, nodes: list[str]) -> bool:
    """Return True if the job would stay down by itself: it has used up its restarts, or is running but not ready."""
    status = job.status
    if _has_no_restart_left(job):
        return status.last_exit is not None and status.last_exit.node in nodes
    ready = conditions.find(status.conditions, "Ready")
    is_unready = ready is not None and ready.reason == "NotReady"
    return is_unready and status.node in nodes and is_movable(job, may_restart=True)


def _has_no_restart_left(job: Job) -> bool:
    verdict = job.status.verdict
    return job.status.phase == "dropped" and verdict is not None and verdict.reason == "RestartCeiling"


def _dropped_on_terminated_instances(previous: TierRollout, jobs: list[Job], view: RolloutView) -> Iterator[Job]:
    """A dropped job holds no capacity, so its instance may have reached its idle timeout long before the undo."""
    for job in filter(_has_no_restart_left, jobs):
        last, verdict = job.status.last_exit, job.status.verdict
        if last is None or last.at < previous.since or last.node in view.instances:
            continue
        if verdict is not None and verdict.tier == previous.tier:
            yield job


def _is_failing(job: Job, rollout: TierRollout, now: float) -> bool:
    status, last = job.status, job.status.last_exit
    if last is None or last.node not in rollout.abandoned or status.phase in ("dropped", "completed"):
        return False
    return status.node is None or (status.node in rollout.abandoned and now < last.at + RECOVERED_SECONDS)
