"""Job: places a job, starts and stops its instances, restarts it after failures, and gives it up past its limit."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from rmctl.controllers.kinds.job import (
    addresses,
    awaited_devices,
    clock,
    clock_status,
    ends,
    group,
    instances,
    leaving,
    moves,
    placement,
    recovery,
    reloading,
    running,
    stopping,
    switching,
)
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import (
    ENDED,
    NodeLost,
    NotStarted,
    StartSent,
    StartUnknown,
    state_of,
)
from rmctl.controllers.kinds.job.stopping import States
from rmctl.controllers.kinds.job.view import JobView, observe
from rmctl.controllers.runtime.controller import Reader
from rmctl.controllers.runtime.decision import Decision, Facts, Release
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.store.resource_rows import changed


class JobController:
    """Keeps at most one wanted instance of each job running, on a node that the placer chose.

    `Passes` calls it for every due job, under the planning lock. Each pass either works on the wanted instance, waits
    for an unwanted one to end, or finds a place. The job's status is the only record of where it runs.
    """

    kind: ClassVar[str] = "job"
    places: ClassVar[bool] = True

    def observe(self, resource: Job, reader: Reader) -> JobView:
        return observe(resource, reader)

    def decide(self, resource: Job, view: JobView, facts: Facts) -> Decision:
        """(run generation, attempt) identifies the wanted instance.

        A failure raises the attempt in the commit that gives the old instance up, so nothing is counted twice.
        """
        now = whole_milliseconds(facts.now)
        states = {claim.instance: state_of(claim, resource.spec, view, now) for claim in view.allocations}
        status = recovery.after_clock_change(resource.status, facts.clock_set_at, now)
        builder = moves.advance(DecisionBuilder(resource, view, now, status), states, facts)
        kept = None
        if not resource.deleting and not moves.is_past_return(builder):
            renewed, kept = switching.advance(builder, states, facts)
            builder = clock.follow(changed(renewed, status=builder.status), renewed.status, states)
            if kept is None:
                builder, kept = reloading.advance(addresses.follow(builder, states), states)
        decision = switching.report(self._decide(switching.cancel_pulls(builder, kept), states, facts), kept)
        lead = 0.0 if view.pool is None else view.pool.spec.lead_seconds
        return moves.with_move(resource, view, now, clock_status.report(resource, decision, now, lead))

    def _decide(self, builder: DecisionBuilder, states: States, facts: Facts) -> Decision:
        job, view, now = builder.job, builder.view, builder.now
        builder = _leave_failed_machine(_leave_ended_reservation(builder, states), states)
        builder = awaited_devices.claim_real_ones(builder, states)
        if not moves.is_past_return(builder):
            builder = leaving.leave_drained_node(builder, states)
            builder = group.follow(clock.after_end(builder) if builder.status.terminal else builder, states)
        wanted = _wanted_instance(builder)
        keep = frozenset() if job.deleting else moves.kept_instances(builder) | {wanted}
        kill = moves.killed_instances(builder) | leaving.killed_instances(builder)
        builder = stopping.request_stops(builder, states, keep, kill)
        if job.deleting:
            return stopping.delete(builder, states)
        if moves.is_between(builder, states):
            return moves.report(builder, states)
        claim = _claim_of(builder, wanted)
        if claim is not None:
            state = states[wanted]
            if not isinstance(state, ENDED):
                builder = _without_ended_claims(builder, states, keep)
                return _requeue_at_end(claim, now, running.reconcile_running(builder, claim, state))
            after_end = clock.after_end(ends.after_end(builder, claim, state))
            if isinstance(state, NodeLost) and placement.may_return(builder, claim):
                return placement.move_or_wait(builder, _with_ended_claims(after_end, states), claim, facts)
            builder = after_end
        builder = _with_ended_claims(builder, states)
        live = stopping.live_claims(view, states)
        return stopping.wait_for_stop(builder, live, states) if live else placement.reconcile_unplaced(builder, facts)


def _leave_ended_reservation(builder: DecisionBuilder, states: States) -> DecisionBuilder:
    """Replace the wanted instance by the next attempt once the reservation in which it runs has ended."""
    wanted = _wanted_instance(builder)
    claim = _claim_of(builder, wanted)
    ended = claim is not None and claim.ends_at is not None and claim.ends_at <= builder.now
    if claim is None or not ended or builder.job.deleting or isinstance(states[wanted], ENDED):
        return builder
    taken = builder.status.reservation
    end = "has ended" if taken is None or taken.until == claim.ends_at else "was preempted"
    return ends.end_instance(builder, claim.node, "preempted", f"its reservation {end}; it leaves {claim.node}")


def _leave_failed_machine(builder: DecisionBuilder, states: States) -> DecisionBuilder:
    """Place the job again if the machine that it waits for will not come, or not in time. That counts nowhere."""
    wanted = _wanted_instance(builder)
    claim = _claim_of(builder, wanted)
    problem = "" if claim is None else builder.view.node(claim.node).failed_machine
    if claim is None or not problem or not isinstance(states[wanted], NotStarted | StartSent | StartUnknown):
        return builder
    event = Event("JobUpdated", f"leaves {claim.node}: {problem}", "Warning")
    return builder.with_status(attempt=builder.status.next_attempt).adding(events=(event,))


def _wanted_instance(builder: DecisionBuilder) -> str:
    return instances.wanted(builder.job.uid, builder.status)


def _claim_of(builder: DecisionBuilder, instance: str) -> Allocation | None:
    return next((claim for claim in builder.view.allocations if claim.instance == instance), None)


def _requeue_at_end(claim: Allocation, now: float, decision: Decision) -> Decision:
    """The job needs a pass when the reservation that its claim is part of ends."""
    if claim.ends_at is None:
        return decision
    left = max(claim.ends_at - now, 0.0)
    return replace(
        decision, requeue_after=left if decision.requeue_after is None else min(decision.requeue_after, left)
    )


def _without_ended_claims(builder: DecisionBuilder, states: States, keep: frozenset[str]) -> DecisionBuilder:
    """Release the capacity of instances that the job has left behind in a move."""
    ended = tuple(
        Release(claim.id)
        for claim in builder.view.allocations
        if claim.instance not in keep and isinstance(states[claim.instance], (*ENDED, NotStarted))
    )
    return builder.adding(claims=ended)


def _with_ended_claims(builder: DecisionBuilder, states: States) -> DecisionBuilder:
    """Add the claims whose instances have ended, or never started and are not wanted."""
    ended = tuple(c for c in builder.view.allocations if isinstance(states[c.instance], (*ENDED, NotStarted)))
    return changed(builder, ended_claims=ended)
