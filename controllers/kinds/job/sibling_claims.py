"""Says which siblings will release the capacity, ports and devices that a job's new instance may need.

Two entries can swap ports, so an update plans as if the outdated siblings had stopped. It stops its own instance only
once those that it depends on are certain to follow: the first to be prepared waits as `Busy`, which the second sees.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rmctl.controllers.kinds.job import permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder, is_draining_node
from rmctl.controllers.workloads.disruption import Request, Wait, co_located, explain, find_own_wait, may_disrupt
from rmctl.controllers.workloads.expansion import run_fingerprint
from rmctl.resources.kinds.job import DeferralReason, Job
from rmctl.resources.names import job_display_name


class Holdup(NamedTuple):
    """Why a sibling is not certain to release its claim."""

    sibling: Job
    reason: DeferralReason
    message: str


def list_replaced(builder: DecisionBuilder) -> list[Job]:
    """Return the siblings whose instances the same change removes or restarts.

    Jobs in this job's own entry restart one after another, so they are left out unless the update is `allAtOnce`.
    """
    view, entry = builder.view, builder.job.spec.entry

    def is_restarted(job: Job) -> bool:
        is_outdated = run_fingerprint(job.spec) != job.status.run_fingerprint and not job.spec.runs_to_completion
        return is_outdated and (job.spec.entry != entry or view.budget.all_at_once)

    placed = (job for job in view.sibling_jobs if job.status.instance_id is not None and not job.spec.node_service)
    return [job for job in placed if job.deleting or is_restarted(job)]


def find_holdup(builder: DecisionBuilder, sibling: Job) -> Holdup | None:
    """Return None if a job from `list_replaced` will release its claim without anyone's help."""
    if sibling.deleting:
        return None
    name, deferred = job_display_name(sibling.name), sibling.status.deferred
    needs = f"the new instance needs what {name} holds"
    others = [builder.job, *(other for other in builder.view.sibling_jobs if other.uid != sibling.uid)]
    verdict = may_disrupt(sibling, others, Request("update"), builder.view.budget)
    if isinstance(verdict, Wait) and verdict.reason in ("Protected", "NodeSilent"):
        return Holdup(sibling, verdict.reason, f"{needs}, and {explain(verdict, 'update')}")
    if deferred is None or sibling.status.observed_generation != sibling.generation:
        return Holdup(sibling, "Busy", f"{needs}, whose update is being prepared")
    if deferred.reason in ("Busy", "Active"):
        return None
    return Holdup(sibling, "Busy", f"{needs}, whose update is waiting: {deferred.reason}")


def list_followers(builder: DecisionBuilder, node: str, *, lacks_program: bool) -> list[Job]:
    """Return the co-located jobs that will follow this job off a node that is draining or lacks its program.

    Placement ignores their allocations, since the jobs would otherwise wait for each other forever.
    """
    if not (lacks_program or is_draining_node(builder, node)):
        return []
    colocated = co_located(builder.job, builder.view.sibling_jobs)
    if lacks_program:  # they follow without waiting for their peers
        return [] if any(find_own_wait(job, Request("move")) for job in colocated) else colocated
    verdict = permits.check(builder, Request("move")) if colocated else None
    return [] if isinstance(verdict, Wait) and not verdict.is_brief else colocated


def allocations_of(jobs: Iterable[Job]) -> list[str]:
    return [job.status.instance_id for job in jobs if job.status.instance_id is not None]
