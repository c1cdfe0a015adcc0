"""What a page leads with after a failure: the program's last output, and the action that helps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.api.http.pages.parts.attempts import last_lines, started_at
from rmctl.api.http.pages.render import log_url, page_url, with_query
from rmctl.api.http.presenters.job import exit_cells
from rmctl.api.http.presenters.versions import list_failed_deploys
from rmctl.controllers.workloads.rollout.cause import Owner, entry_of, helpful_undo
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.attempts import describe_attempt, generation_of, owner_generations
from rmctl.resources.records.exits import FAILURE_CAUSES
from rmctl.resources.status.health import health_of
from rmctl.store import effects, nodes, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from rmctl.store.resource_rows import AnyResource

MAX_SUSPECTS = 10


class Failure(NamedTuple):
    """A failed attempt. `output` is empty if the server has stored none. `href` leads to its full log."""

    job: str
    attempt: str
    outcome: str
    output: str
    href: str


class Remedy(NamedTuple):
    """An action on `ref`, which may be the owner or the template of the resource that it helps."""

    ref: Ref
    action: str
    generation: int | None = None
    """The generation that an undo must be told to return to."""


def find_failure(tx: Tx, resource: AnyResource, jobs: Sequence[Job]) -> Failure | None:
    """Return the failed attempt that best explains the state of a job, or of the owner of these jobs."""
    owner = _find_owner(tx, resource)
    blamed = [job for job in jobs if owner is not None and _is_blamed(job, owner)]
    for job in [*blamed, *filter(_is_failing, jobs)][:MAX_SUSPECTS]:
        shows_running = health_of(job).reason == "NotReady" or (owner is not None and _has_halted(job, owner))
        if (instance := _find_failed_instance(tx, job, shows_running=shows_running)) is not None:
            return _failure(tx, job, instance)
    return None


def find_remedy(tx: Tx, resource: AnyResource, jobs: Sequence[Job]) -> Remedy | None:
    """Return the one action that helps, if there is one. It is never an action that can lose data."""
    if PAUSED in resource.annotations:
        return Remedy(resource.ref, "resume")
    owner = _find_owner(tx, resource)
    if owner is None or owner.status.observed_generation != owner.generation:  # the remedy may just have been applied
        return None
    rollout = owner.status.rollout
    if rollout.halt is not None and (owner is resource or any(_has_halted(job, owner) for job in jobs)):
        targets = helpful_undo(rollout.cause, owner)
        if targets:
            return Remedy(targets[0], "undo")
    if undo := next((deploy.undo for deploy in list_failed_deploys(tx, resource) if deploy.undo), None):
        return Remedy(undo.ref, "undo", None if undo.is_plain else undo.to)
    if jobs and all(not (job.spec.active or job.spec.scaled_to_zero) and job.status.phase == "dormant" for job in jobs):
        return Remedy(resource.ref, "start-jobs" if owner is resource else "start")
    if rollout.halt is not None:
        return None
    if dropped := [job for job in jobs if job.status.verdict is not None and not job.spec.is_over(tx.now)]:
        return Remedy(dropped[0].ref, "restart") if len(dropped) == 1 else None
    is_after_canary = rollout.suspended is not None and rollout.suspended.reason == "Canary"
    return Remedy(owner.ref, "promote") if is_after_canary and owner is resource else None


def _find_owner(tx: Tx, resource: AnyResource) -> Owner | None:
    owner = resources.find(tx, resource.belongs_to) if isinstance(resource, Job) else resource
    return owner if isinstance(owner, Bundle | NodeService) else None


def _has_halted(job: Job, owner: Owner) -> bool:
    halt = owner.status.rollout.halt
    return halt is not None and halt.job in (job.name, job_display_name(job.name))


def _is_blamed(job: Job, owner: Owner) -> bool:
    """This stays True while the job is running between two crashes."""
    failed = {record.entry for record in owner.status.versions or () if record.current and record.state == "failed"}
    return _has_halted(job, owner) or entry_of(job.spec) in failed


def _is_failing(job: Job) -> bool:
    health = health_of(job)
    if health.status != "False" or job.status.phase == "pending":
        return False
    return job.status.consecutive_failures > 0 or health.nature in ("blocked", "needsOperator")


def _find_failed_instance(tx: Tx, job: Job, *, shows_running: bool) -> Instance | None:
    """Return the current version's latest crash, or else with `shows_running` its live instance."""
    if job.spec.tasks is not None:  # an array's page lists its failed tasks
        return None
    current = [
        instance
        for instance in sorted(nodes.list_instances(tx, uid=job.uid), key=started_at, reverse=True)
        if instance.state != "prepared" and (generation_of(instance.id) or 0) >= job.status.run_generation
    ]
    if crash := next((instance for instance in current[:2] if _has_crashed(instance, job)), None):
        return crash
    is_old_version = job.status.kept
    return current[0] if current and current[0].alive and shows_running and not is_old_version else None


def _has_crashed(instance: Instance, job: Job) -> bool:
    has_succeeded = instance.code == 0 and (job.spec.runs_to_completion or job.spec.is_cron)
    return not instance.alive and not has_succeeded and instance.cause in (None, *FAILURE_CAUSES)


def _failure(tx: Tx, job: Job, instance: Instance) -> Failure:
    tail = next((tail for tail in nodes.list_log_tails(tx, job.uid) if tail.instance == instance.id), None)
    outcome = "still running"
    if not instance.alive:
        outcome = f"{exit_cells(instance)[-1]} after {format_duration(instance.ran_seconds)}"
    return Failure(
        job_display_name(job.name),
        describe_attempt(instance.attempt, owner_generations(effects.list_of(tx, job.uid)).get(instance.id)),
        f"{outcome} on {instance.node}",
        "" if tail is None else last_lines(tail.text),
        with_query(log_url(page_url(*job.ref)), attempt=instance.attempt),
    )
