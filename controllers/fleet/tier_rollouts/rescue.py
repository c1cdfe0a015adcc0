"""Gets failing jobs off the instances that an undo or a fix has abandoned.

No running job is stopped unless it is failing its readiness probe. The instances only refuse new jobs, so a job that
crashes restarts elsewhere.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from rmctl.controllers.fleet.tier_rollouts.view import RolloutView, is_pinned
from rmctl.controllers.scheduling.backlog import is_unschedulable
from rmctl.controllers.scheduling.provisioner import name_prefix
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_control import Control
from rmctl.resources.kinds.tier_rollout import TierRollout
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx

RECOVERED_SECONDS = 600.0
"""The time since its last crash after which a job no longer counts as failing."""


@dataclass(frozen=True)
class Requeue:
    """Give a job another attempt, unless one has already replaced this attempt."""

    job: Ref
    attempt: int

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        if isinstance(job := resources.find(tx, self.job), Job) and job.status.attempt == self.attempt:
            requests = (*job.status.requests, Control(action="requeue", attempt=self.attempt))
            resources.replace_status(tx, job, updated(job.status, requests=requests))
            queue.enqueue(tx, job.ref)


class Rescue(NamedTuple):
    rollout: TierRollout
    cordoned: tuple[str, ...] = ()
    requeues: tuple[Requeue, ...] = ()


def rescue(previous: TierRollout | None, rollout: TierRollout, view: RolloutView, now: float) -> Rescue:
    """Each job is requeued at most once per rollout, so that its restart limit still ends a crash loop."""
    movable = [job for job in view.jobs.values() if _may_leave(job)]
    nodes = [name for name in rollout.abandoned if name not in view.pinned]
    down = [job for job in movable if job.uid not in rollout.retried and _is_down_on(job, nodes)]
    if previous is not None and _is_abandoned(previous, rollout):
        down += _dropped_on_terminated_instances(previous, movable, view)
    rollout = updated(rollout, retried=(*rollout.retried, *(job.uid for job in down)))
    failing = [job for job in movable if job in down or _is_failing(job, rollout, now)]
    # A job without any other node may come back, unless an empty instance is about to make way for a new one.
    if not failing or (any(map(is_unschedulable, failing)) and view.empty.isdisjoint(nodes)):
        nodes = []
    return Rescue(rollout, tuple(nodes), tuple(Requeue(job.ref, job.status.attempt) for job in down))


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
    may_stop = status.protection is None and job.spec.movable is not False and status.move is None
    return may_stop and status.node in nodes and ready is not None and ready.reason == "NotReady"


def _has_no_restart_left(job: Job) -> bool:
    verdict = job.status.verdict
    return job.status.phase == "dropped" and verdict is not None and verdict.reason == "RestartCeiling"


def _dropped_on_terminated_instances(previous: TierRollout, jobs: list[Job], view: RolloutView) -> Iterator[Job]:
    """A dropped job holds no capacity, so its instance may have reached its idle timeout long before the undo."""
    for job in filter(_has_no_restart_left, jobs):
        last = job.status.last_exit
        if last is None or last.at < previous.since or last.node in view.instances:
            continue
        if f"{last.node.rpartition('-')[0]}-" == name_prefix(previous.tier):
            yield job


def _is_failing(job: Job, rollout: TierRollout, now: float) -> bool:
    status, last = job.status, job.status.last_exit
    if last is None or last.node not in rollout.abandoned or status.phase in ("dropped", "completed"):
        return False
    return status.node is None or (status.node in rollout.abandoned and now < last.at + RECOVERED_SECONDS)
