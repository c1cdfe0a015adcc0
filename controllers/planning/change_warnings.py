"""What `plan` warns about when a change disturbs running jobs, or has to wait for them."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.disruption import Budget, Go, Request, Urgency, Wait, explain, is_same_group, may_disturb
from rmctl.controllers.expansion import Expected, another_run
from rmctl.controllers.planning.bundle_change import BundleChange
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec


def stops_first(spec: JobSpec) -> str:
    why = f"it must share a node with {spec.co_locate_with[0]}" if spec.co_locate_with else "no other node fits"
    return f"would stop before its new instance starts, despite migrationStrategy: overlap: {why}"


def keeps_running(node: str) -> str:
    return f"would keep running on {node} with its old spec until the new one fits"


def change_warnings(bundle: Bundle, change: BundleChange, made: Expected) -> Iterator[str]:
    """Sentences about one job that the bundle will still have."""
    job = change.jobs.get(made.key.wire)
    if job is None:
        return
    kept = {expected.key.wire for expected in change.expected}
    remaining = [other for name, other in change.jobs.items() if name in kept]
    budget = Budget.of(bundle)
    if _loses_last_ready_peer(job, change, remaining, budget):
        entry = f"{bundle.name}/{job.spec.entry}"
        yield f"is not ready, and the lower count deletes the jobs that are: no job of {entry} will be ready"
    if job.spec.by_clock or not another_run(job.spec, made.spec, job.status.run_fingerprint):
        return
    siblings = [other for other in remaining if other.uid != job.uid]
    request = Request("update", overlap=made.spec.migration_strategy == "overlap")
    match may_disturb(job, siblings, request, budget):
        case Wait(reason="RunningToCompletion"):
            yield "is running to completion, and would change only after that"
        case Wait(reason="LastReady") as wait:
            yield f"would wait: {explain(wait, 'update')}"
        case _:
            pass


def _loses_last_ready_peer(job: Job, change: BundleChange, remaining: list[Job], budget: Budget) -> bool:
    """Whether the change deletes every ready job of the entry. Only the first remaining job reports it."""
    if job is not next(other for other in remaining if is_same_group(job, other)):
        return False
    staying = {other.uid for other in remaining}
    deleted = (other for other in change.jobs.values() if other.uid not in staying and not other.deleting)
    request = Request("deletion", Urgency.OVERRIDE)
    answers = (may_disturb(other, remaining, request, budget) for other in deleted if is_same_group(job, other))
    return any(isinstance(answer, Go) and answer.leaves_none_ready for answer in answers)
