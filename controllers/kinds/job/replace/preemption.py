"""Stops a preemptible job for a queued job, a reservation or a drain."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.controllers.kinds.job.core import exits, queue_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.place import tenure
from rmctl.controllers.kinds.job.replace import eviction
from rmctl.controllers.scheduling.loans import gives_way_at, is_loan_due
from rmctl.controllers.scheduling.placement_requests import owner_of
from rmctl.controllers.workloads.disruption.policy import Request, may_preempt
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.preemption import PreemptionStatus
from rmctl.resources.model import updated
from rmctl.resources.names import job_ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed


def find_preemptors(builder: DecisionBuilder, allocations: Iterable[Allocation]) -> dict[str, str]:
    """Return the name of what is preempting each instance. Only this job's instances may be looked up."""
    if builder.status.preemption is None:
        return {}
    turn = builder.view.turn
    job = changed(builder.job, status=builder.status)
    preemptors = {each.id: name for each in allocations if (name := _find_claimant(builder, each)) is not None}
    if turn is None:
        return preemptors
    nominees = (nominee for nominee in reversed(turn.nominees) if may_preempt(job, nominee.priority))
    return preemptors | {
        instance: turn.contender.name_of(nominee.ref, nominee.user)
        for nominee in nominees
        for instance in nominee.victims
    }


def _find_claimant(builder: DecisionBuilder, allocation: Allocation) -> str | None:
    """Name the reservation whose loan is due, or the drain that is sending the job back to the queue."""
    job = builder.job
    if is_loan_due(job.spec, allocation, builder.now):
        return _name_lender(builder, allocation)
    drain = builder.view.drains.get(allocation.node)
    if drain is None or not drain.is_active or not job.spec.preemptible or builder.active_move is not None:
        return None
    requeued = (job_ref(entry.job_id, entry.project) for entry in drain.status.jobs if entry.requeued)
    return str(drain.ref) if job.ref in requeued else None


def _name_lender(builder: DecisionBuilder, allocation: Allocation) -> str:
    for booking in tenure.find_lenders(builder, allocation):
        project, _, name = booking.owner.partition("/")
        return f"reservation/{name}" if project == builder.job.project else "a reservation in another project"
    return "a reservation"


def report_loans(builder: DecisionBuilder) -> DecisionBuilder:
    return report_loans_among(builder, (*builder.view.allocations, *builder.reserved))


def report_loans_among(builder: DecisionBuilder, allocations: Iterable[Allocation]) -> DecisionBuilder:
    """Say when the job next gives way to a reservation, and have it reconciled then."""
    loans = {due: each for each in allocations if (due := gives_way_at(builder.job.spec, each)) and due > builder.now}
    if not loans:
        return builder
    due = min(loans)
    if builder.status.phase not in ("starting", "running"):
        return builder.requeue_at(due)
    if loans[due].inside is not None:
        return builder.adding_clause("it is borrowing from a reservation, until the holder needs it").requeue_at(due)
    clause = f"it gives way to {_name_lender(builder, loans[due])} at {rfc3339(int(due))}"
    return builder.adding_clause(clause).requeue_at(due)


def give_way(builder: DecisionBuilder) -> DecisionBuilder:
    """End the desired instance if it is a victim, and return to the queue with the job's earlier age."""
    if (terms := builder.status.preemption) is None or (allocation := eviction.live_allocation(builder)) is None:
        return builder
    if (preemptor := find_preemptors(builder, [allocation]).get(allocation.id)) is None:
        return builder
    outcome = gate.end_instance(
        builder,
        Request("preemption"),
        successor=exits.unreported(builder, allocation.node, "preempted", f"was preempted for {preemptor}"),
        preemption=updated(terms, preempted_for=preemptor),
    )
    if isinstance(outcome, gate.Ended):
        return outcome.builder.transition(queue_fields.wait_since, terms.queued_at)
    return outcome.builder


def record_terms(builder: DecisionBuilder) -> DecisionBuilder:
    """Keep `status.preemption` set for as long as the job holds capacity that may be preempted."""
    job = builder.job
    status = builder.status
    turn = builder.view.turn
    terms = status.preemption
    if terms is None and not job.spec.preemptible:
        return builder
    holds_capacity = status.node or (status.tasks is not None and status.tasks.slots)
    if not holds_capacity or not (job.spec.preemptible or (terms and terms.exempt) or _is_borrowing(builder)):
        return builder.with_status(preemption=None)
    terms = terms or PreemptionStatus(queued_at=job.status.waiting_since or builder.now)
    escapes_limit = turn is not None and turn.contender.is_exempt and bool(turn.policy.limits_of(job.project))
    is_replaced = bool(builder.reserved or builder.wanted_allocation)
    return builder.with_status(
        preemption=updated(
            terms,
            exempt=terms.exempt or escapes_limit,
            preempted_for=None if is_replaced else terms.preempted_for,
        )
    )


def _is_borrowing(builder: DecisionBuilder) -> bool:
    return any(claim.borrowed for claim in builder.view.fleet.claims_of(owner_of(builder.job.ref)))
