"""Stops a preemptible job that a queued job has chosen as its victim."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import exits
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.replace import eviction
from rmctl.controllers.workloads.disruption.policy import Request, may_preempt
from rmctl.resources.kinds.job_fields.preemption import PreemptionStatus
from rmctl.resources.model import updated
from rmctl.resources.values import changed


def find_preemptors(builder: DecisionBuilder) -> dict[str, str]:
    """Return the name of the job that is preempting each instance. Only this job's instances may be looked up."""
    turn, job = builder.view.turn, changed(builder.job, status=builder.status)
    if turn is None or builder.status.preemption is None:
        return {}
    nominees = (nominee for nominee in reversed(turn.nominees) if may_preempt(job, nominee.priority))
    return {
        instance: turn.contender.name_of(nominee.ref, nominee.user)
        for nominee in nominees
        for instance in nominee.victims
    }


def give_way(builder: DecisionBuilder) -> DecisionBuilder:
    """End the desired instance if it is a victim, and return to the queue with the job's earlier age."""
    if (terms := builder.status.preemption) is None or (allocation := eviction.live_allocation(builder)) is None:
        return builder
    if (preemptor := find_preemptors(builder).get(allocation.id)) is None:
        return builder
    return gate.end_instance(
        builder,
        Request("preemption"),
        successor=exits.unreported(builder, allocation.node, "preempted", f"was preempted for {preemptor}"),
        waiting_since=terms.queued_at,
        preemption=updated(terms, preempted_for=preemptor),
    ).builder


def record_terms(builder: DecisionBuilder) -> DecisionBuilder:
    """Keep `status.preemption` set for as long as the job holds capacity that may be preempted."""
    job, status, turn = builder.job, builder.status, builder.view.turn
    terms = status.preemption
    if terms is None and not job.spec.preemptible:
        return builder
    holds_capacity = status.node or (status.tasks is not None and status.tasks.slots)
    if not holds_capacity or not (job.spec.preemptible or (terms and terms.exempt)):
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
