"""Says which siblings will release the capacity, ports and devices that a job's new instance may need.

Two entries can swap ports, so an update plans as if the outdated siblings had stopped. It stops its own instance only
once those that it depends on are certain to follow. A prepared update that has to wait lists them in
`status.deferred.needs`, from which the others see how the chain ends.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder, is_draining_node
from rmctl.controllers.kinds.job.gate import permits
from rmctl.controllers.workloads.disruption.policy import Request, Wait, co_located, explain, find_own_wait, may_disrupt
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.kinds.job import DeferralReason, Job
from rmctl.resources.names import job_display_name
from rmctl.resources.reasons import PROTECTED, meaning_of


class Holdup(NamedTuple):
    """Why a sibling is not certain to release its claim."""

    sibling: Job
    culprit: Job
    """The sibling, or the job further along its chain that cannot stop."""
    reason: DeferralReason
    message: str


def list_replaced(builder: DecisionBuilder) -> list[Job]:
    """Return the siblings whose instances the same change removes or restarts.

    Jobs in this job's own entry restart one after another, so they are left out unless the update is `allAtOnce`.
    """
    if builder.wanted_life == "presumedLost":  # it is given up only for capacity that is free now
        return []
    view = builder.view
    entry = builder.job.spec.entry

    def is_restarted(job: Job) -> bool:
        if job.spec.held_generation is not None:  # its pending update is from an earlier change, and is not applied
            return False
        is_outdated = _is_outdated(job) and not job.spec.runs_to_completion
        return is_outdated and (job.spec.entry != entry or view.budget.all_at_once)

    placed = (job for job in view.sibling_jobs if job.status.instance_id is not None and not job.spec.node_service)
    return [job for job in placed if job.deleting or is_restarted(job)]


def find_holdup(builder: DecisionBuilder, sibling: Job) -> Holdup | None:
    """Return None if a job from `list_replaced` will release its claim without anyone's help.

    That includes the jobs whose claims it needs in turn. A cycle is no holdup, because any job in it may stop first.
    """
    jobs = {job.name: job for job in builder.view.sibling_jobs}
    chain = [sibling]
    seen = {sibling.name}
    for job in chain:
        if job.deleting or not _is_outdated(job):
            continue
        if (obstacle := _find_obstacle(builder, job)) is not None:
            reason, problem = obstacle
            message = f"the new instance needs what {job_display_name(sibling.name)} holds"
            if job is not sibling:
                message += f", which is waiting for {job_display_name(job.name)}"
            return Holdup(sibling, job, reason, f"{message}, {problem}")
        needs = () if job.status.deferred is None else job.status.deferred.needs
        chain += [jobs[name] for name in needs if name in jobs and name not in seen]
        seen.update(needs)
    return None


def _is_outdated(job: Job) -> bool:
    return run_fingerprint(job.spec) != job.status.run_fingerprint


def _find_obstacle(builder: DecisionBuilder, job: Job) -> tuple[DeferralReason, str] | None:
    """Return what keeps an outdated job from stopping, apart from its turn and other jobs' claims."""
    deferred = job.status.deferred
    others = [builder.job, *(other for other in builder.view.sibling_jobs if other.uid != job.uid)]
    verdict = may_disrupt(job, others, Request("update"), builder.view.budget)
    if isinstance(verdict, Wait) and (verdict.reason in (PROTECTED, "NodeSilent") or verdict.subject.is_paused):
        return verdict.stored_as, f"and {explain(verdict, 'update')}"
    if deferred is None or job.status.observed_generation != job.generation:
        return "Busy", "whose update is being prepared"
    if deferred.needs or meaning_of("job", deferred.reason).awaits_turn:
        return None
    if deferred.reason == "WaitingForJob" and builder.job.spec.entry in job.spec.after:
        return "NoFit", "whose own update comes after this one; add capacity"  # neither wait would ever end
    return "Busy", f"whose update is waiting: {deferred.reason}"


def list_needed(siblings: Sequence[Job], fits_beside: Callable[[Sequence[Job]], bool]) -> list[Job]:
    """Return the siblings that must stop for the new instance to fit. If there is a choice, earlier ones stay."""
    needed: list[Job] = []
    staying = list(siblings)
    while staying and not fits_beside(staying):
        first = bisect_left(range(1, len(staying)), True, key=lambda count: not fits_beside(staying[:count]))
        needed.append(staying.pop(first))
    return needed


def list_followers(builder: DecisionBuilder, node: str, *, lacks_program: bool) -> list[Job]:
    """Return the co-located jobs that will follow this job off a node that is draining or lacks its program.

    Placement ignores their allocations, since the jobs would otherwise wait for each other forever.
    """
    if not (lacks_program or is_draining_node(builder, node)):
        return []
    colocated = co_located(builder.job, builder.view.sibling_jobs)
    if lacks_program:  # they follow without waiting for their peers
        waits = (find_own_wait(job, Request("move"), builder.view.awaited_entries) for job in colocated)
        return [] if any(waits) else colocated
    verdict = permits.check(builder, Request("move")) if colocated else None
    return [] if isinstance(verdict, Wait) and not verdict.is_brief else colocated


def allocations_of(jobs: Iterable[Job]) -> list[str]:
    return [job.status.instance_id for job in jobs if job.status.instance_id is not None]
