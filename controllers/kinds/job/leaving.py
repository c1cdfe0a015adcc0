"""Makes a job leave its node without a migration, because of a drain, a reservation or a machine that did not boot."""

from __future__ import annotations

from rmctl.controllers.disruption import Request, Urgency
from rmctl.controllers.kinds.job import ends, permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder, is_drained
from rmctl.controllers.kinds.job.instances import ENDED, NotStarted, StartSent, StartUnknown, may_have_started
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event

KILL_SECONDS = 5.0
"""How long jobs may still take to stop after the end of a forced drain."""


def leave_ended_reservation(builder: DecisionBuilder) -> DecisionBuilder:
    """Replace the wanted instance by the next attempt once the reservation in which it runs has ended."""
    claim = _live_claim(builder)
    if claim is None or not (claim.ends_at is not None and claim.ends_at <= builder.now):
        return builder
    taken = builder.status.reservation
    end = "has ended" if taken is None or taken.until == claim.ends_at else "was preempted"
    builder = permits.override(builder, "eviction")
    return ends.end_instance(builder, claim.node, "preempted", f"its reservation {end}; it leaves {claim.node}")


def leave_failed_machine(builder: DecisionBuilder) -> DecisionBuilder:
    """Place the job again if the machine that it is waiting for will not come in time. No restart is counted."""
    claim = _live_claim(builder)
    problem = "" if claim is None else builder.view.node(claim.node).failed_machine
    if claim is None or not problem or not isinstance(builder.wanted_state, NotStarted | StartSent | StartUnknown):
        return builder
    return _leave(builder, Event("JobUpdated", f"leaves {claim.node}: {problem}", "Warning"))


def leave_drained_node(builder: DecisionBuilder) -> DecisionBuilder:
    """Evict the job at a forced drain's timeout. Until then only jobs that need no migration leave.

    No restart is counted. A node service stays, and ends with its machine.
    """
    claim = _live_claim(builder)
    if claim is None or claim.service:
        return builder
    if claim.node in builder.view.ending:
        return ends.evict(permits.override(builder, "eviction").with_status(deferred=None), claim.node)
    if not is_drained(builder, claim.node):
        return builder
    if not builder.job.spec.active:
        builder, granted = permits.acquire(builder, Request("move", Urgency.IMMEDIATE))
        event = Event("JobUpdated", f"is stopped, and leaves {claim.node}, which is being drained")
        return _leave(builder, event) if granted else builder
    is_booting = bool(builder.view.node(claim.node).machine)  # attempts to reach it count, but cannot have arrived
    if isinstance(builder.wanted_state, StartSent) and (is_booting or not may_have_started(builder.wanted_state)):
        return _leave(builder, Event("JobUpdated", f"has not started, and leaves {claim.node}, which is being drained"))
    return builder


def killed_instances(builder: DecisionBuilder) -> frozenset[str]:
    """The instances that have not stopped in time after the end of a forced drain."""
    late = {node for node, ended in builder.view.ending.items() if builder.now >= ended + KILL_SECONDS}
    left = (claim for claim in builder.view.allocations if claim.node in late and not claim.service)
    return frozenset(claim.instance for claim in left)


def _live_claim(builder: DecisionBuilder) -> Allocation | None:
    return None if builder.job.deleting or isinstance(builder.wanted_state, ENDED) else builder.wanted_claim


def _leave(builder: DecisionBuilder, event: Event) -> DecisionBuilder:
    return builder.with_status(attempt=builder.status.next_attempt).adding(events=(event,))
