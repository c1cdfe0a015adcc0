"""Changes the terms on which a job holds its capacity when the reservations around it change, without stopping it."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace

from rmctl.controllers.fleet.changes import Amend
from rmctl.controllers.kinds.job.core.conversions import placement_request, tenure_of
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.start import ranks
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import estimated_end, owner_of
from rmctl.controllers.scheduling.rivals import would_take
from rmctl.controllers.scheduling.schedule import Ask, Granted, schedule
from rmctl.placement import WHOLE, Amounts, Claim, NodeView
from rmctl.placement.loans import find_booking, find_lender
from rmctl.resources.instants import earliest, next_after
from rmctl.resources.records.allocation import DRAINING, UNREACHABLE, Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


def list_in_use(builder: DecisionBuilder) -> list[Allocation]:
    return [
        allocation
        for allocation in builder.view.allocations
        if allocation.instance in builder.protected_instances and builder.life(allocation.instance) != "ended"
    ]


def amend(builder: DecisionBuilder, allocations: Sequence[Allocation]) -> Decision | None:
    """Return a decision that only amends these allocations, so that every step sees the new terms, or None."""
    if builder.job.deleting:
        return None
    fleet = builder.view.fleet
    amendments = []
    with ExitStack() as stack:
        for before in allocations:
            if (after := _amended(builder, before)) != before:
                amendments.append(Amend(before, after))
                stack.enter_context(fleet.without([before.id]))
                stack.enter_context(fleet.with_claims([claim_of(after)]))
    if not amendments:
        return None
    staying = ", ".join(sorted({each.before.node for each in amendments if each.before.must_vacate(builder.now)}))
    message = f"keeps running on {staying} after its reservation, because nothing else needs the capacity"
    members = ranks.other_members(builder) if ranks.is_member(builder) else ()
    return Decision(
        ledger_changes=tuple(amendments),
        events=(Event("JobUpdated", message),) if staying else (),
        enqueue=(*(member.ref for member in members), *(other.ref for other in builder.view.reservations)),
        requeue_after=0.0,
        postponed=True,
    )


def notify_reservations(builder: DecisionBuilder) -> DecisionBuilder:
    """Enqueue the job's reservations if they may have to follow it."""
    before = builder.job.status
    after = builder.status
    fields = ("observed_generation", "phase", "instance_id", "migration", "protection", "blocker")
    if builder.ledger_changes or any(getattr(before, name) != getattr(after, name) for name in fields):
        return builder.adding(enqueue=(reservation.ref for reservation in builder.view.reservations))
    return builder


def find_lenders(builder: DecisionBuilder, allocation: Allocation) -> list[Claim]:
    """Return the bookings that end a loan, earliest first. A gang gives way as a whole."""
    fleet = builder.view.fleet
    members = ranks.other_members(builder) if ranks.is_member(builder) else ()
    others = (claim for member in members for claim in fleet.claims_of(owner_of(member.ref)) if claim.borrowed)
    lenders = (find_lender(claim, fleet.node(claim.node)) for claim in (claim_of(allocation), *others))
    return sorted(filter(None, lenders), key=lambda booking: booking.start or 0.0)


def _amended(builder: DecisionBuilder, allocation: Allocation) -> Allocation:
    node = builder.view.fleet.node(allocation.node)
    if node is None or not (allocation.inside or allocation.tenure):
        return allocation
    if allocation.tenure == "borrowed":
        return _with_longest_loan(builder, allocation)
    if allocation.tenure == "adopted" and find_booking(node, allocation.inside) is None:
        return changed(allocation, inside=None, tenure=None)
    if allocation.must_vacate(builder.now):
        return _placed_again(builder, allocation, node) or allocation
    return allocation


def _with_longest_loan(builder: DecisionBuilder, allocation: Allocation) -> Allocation:
    """A loan lasts longer, or is no loan any more, once its lender has been deleted, moved or postponed."""
    needed_at = earliest(booking.start for booking in find_lenders(builder, allocation))
    if needed_at is not None and needed_at <= (allocation.ends_at or 0.0):
        return allocation
    own_end = _own_end(builder)
    if needed_at is None or (own_end is not None and own_end <= needed_at):
        return changed(allocation, inside=None, tenure=None, ends_at=own_end)
    return changed(allocation, inside=None, ends_at=needed_at)


def _own_end(builder: DecisionBuilder) -> float | None:
    spec = builder.job.spec
    now = builder.now
    return next_after(now, (estimated_end(spec, builder.status.started_at or now), estimated_end(spec, now)))


def _placed_again(builder: DecisionBuilder, allocation: Allocation, node: NodeView) -> Allocation | None:
    """Return the terms on which the job would get the same node and devices again, after the jobs that are waiting."""
    view = builder.view
    claim = claim_of(allocation)
    if view.pool is None or builder.facts.conflicts:
        return None
    provisioner = view.provisioner(view.pool).without_launches("the job is already running")
    job = builder.job if view.kept is None else view.kept.job
    # A drain and a node's silence have their own rules for when a job has to stop.
    reasons = tuple(reason for reason in node.no_schedule if reason not in (DRAINING, UNREACHABLE))
    with view.fleet.without([allocation.id]) as fleet, fleet.with_node(replace(node, no_schedule=reasons)):
        request = replace(
            placement_request(job, builder.status, view, fleet, now=builder.now),
            pin=node.name,
            excluded={},
            amounts=claim.amounts,
            room=None,
            ports=claim.ports,
            group_ports=(),
            group_devices=(),
            end=_own_end(builder),
        )
        with fleet.with_claims([_other_devices(claim, node)]):
            result = schedule([Ask(request, allocation.id)], fleet, provisioner)
        if not isinstance(result, Granted):
            return None
        placed = result.placed
        turn = view.turn
        if {device.id: device.units for device in placed.devices} != dict(claim.devices):
            return None
        if turn is not None:
            charge = turn.charges(fleet).of_placement(result.assignments)
            if turn.exceeded_limit(result.request, charge, fleet, inside=placed.reservation):
                return None
    tenure, ends_at = tenure_of(placed, request.end)
    amended = changed(allocation, inside=placed.reservation, tenure=tenure, ends_at=ends_at)
    if not amended.is_reserved and would_take(view.rivals, claim, view.fleet, provisioner.policy, builder.now):
        return None
    return amended


def _other_devices(claim: Claim, node: NodeView) -> Claim:
    """Return a claim that leaves the placer no other devices to choose."""
    ids = () if node.board is None else node.board.ids
    devices = tuple((device, WHOLE) for device in ids if device not in dict(claim.devices))
    return Claim(f"{claim.allocation}/others", node.name, claim.owner, Amounts(), devices=devices, nominated=True)
