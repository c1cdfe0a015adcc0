"""Gets failing jobs off the instances that a halt has closed, or that an undo or a fix has abandoned.

The instances only refuse new jobs, so a job that crashes restarts elsewhere. A job that would stay down is named in the
rollout's `retried`, and its own reconcile asks the gate for another attempt.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rmctl.controllers.fleet.tier_rollouts.progress import has_stayed_unready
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
    closed: tuple[str, ...] = ()
    terminated: tuple[str, ...] = ()


def rescue(pool: Pool, rollout: TierRollout, view: RolloutView, now: float) -> Rescue:
    """Each job is retried at most once per rollout, so that its restart limit still ends a crash loop."""
    previous = next((each for each in rollouts_of(pool) if each.tier == rollout.tier), None)
    suspects = _suspects(pool, rollout, view)
    free = [job for job in view.jobs.values() if _may_leave(job)]
    nodes = [name for name in rollout.abandoned if name not in view.pinned]
    down = [job for job in free if _is_down_on(job, nodes) or _has_stayed_down_on(job, suspects, now)]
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
    return Rescue(rollout, tuple(nodes), tuple(job.ref for job in new), *_close(pool, rollout, suspects, view))


def _suspects(pool: Pool, rollout: TierRollout, view: RolloutView) -> list[str]:
    """Return the new instances of a halted tier, unless their jobs would only launch more of the same.

    An instance that is younger than the halt has the new settings because the last good ones were unavailable.
    """
    halted_at = None if rollout.halt is None else rollout.halt.at
    if halted_at is None or rollout.fallback is None or pool.spec.tier(rollout.tier) is None:
        return []
    nodes = filter(None, map(view.instances.get, rollout.instances))
    return [node.name for node in nodes if node.created_at <= halted_at]


def _close(
    pool: Pool, rollout: TierRollout, suspects: list[str], view: RolloutView
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the instances to close, and those of them to terminate.

    An empty instance has the failed job's logs, so it is left to its idle timeout unless a launch needs its headroom.
    A suspect instance is better than none for a service that has lost its node, and for a job that is tied to it.
    """
    needed = {node for job in view.stranded for node in (job.spec.node, job.data_node, job.volume_node)}
    closed = tuple(name for name in suspects if name not in needed)
    unused = tuple(name for name in closed if name in view.disposable)
    if unused and any(_lacks_headroom(job, pool, rollout.tier, view) for job in view.stranded):
        return closed, unused
    exits = (job.status.last_exit for job in view.stranded if _may_leave(job))
    if any(last is not None and last.at >= rollout.since for last in exits):
        return (), ()
    return closed, tuple(name for name in unused if view.instances[name].is_spare)


def _lacks_headroom(job: Job, pool: Pool, name: str, view: RolloutView) -> bool:
    tier, size = pool.spec.tier(name), sum(node.spec.tier == name for node in view.instances.values())
    if tier is not None and tier.max_nodes is not None and size >= tier.max_nodes:
        return True
    unschedulable = conditions.find(job.status.conditions, "Unschedulable")
    return unschedulable is not None and unschedulable.reason == "SpendCeiling"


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


def _has_stayed_down_on(job: Job, nodes: list[str], now: float) -> bool:
    """A halt may last for days, so a job has to be unready for as long as a canary, even if it was never ready."""
    if _has_no_restart_left(job):
        return _is_down_on(job, nodes)
    return job.status.node in nodes and has_stayed_unready(job, now) and is_movable(job, may_restart=True)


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
