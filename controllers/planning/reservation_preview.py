"""Previews where a reservation would be booked now, without storing anything."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.reservation import queueing
from rmctl.controllers.kinds.reservation.bookings import (
    TOO_LATE,
    allocation,
    allocations_inside,
    current_placements,
    policy_for,
    unschedulable_message,
)
from rmctl.controllers.kinds.reservation.preemption import NOTHING_OCCUPIED, find_victims, occupied
from rmctl.controllers.messages import missing_pool
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.planning.queue_preview import enqueue, reservation_turn
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.controllers.scheduling.turn import TooLarge
from rmctl.placement import FleetView, Placed, PoolPolicy, Ranked, Request, Unschedulable
from rmctl.placement.amounts import SCALE
from rmctl.placement.claims import granted_devices, leased_devices
from rmctl.placement.gang import gang
from rmctl.placement.rebooking import CurrentPlacement, keep_in_place
from rmctl.placement.search.search import place
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation, name_within
from rmctl.store.db.transaction import Tx

MAX_CANDIDATES = 10


def preview_reservation(tx: Tx, resource: Reservation, fleet: Fleet, planned: PlannedFleet) -> Document:
    """Preview where the reservation would be booked.

    The result has the form {fits, candidates: [{node, atoms, score}], reason?, queued?, preemptible?}. Candidates are
    listed best first, and ties are not broken at random. For a gang, there is one candidate per member. A reservation
    that is already booked stays on its nodes if it still fits there.

    The previewed booking or nomination is added to `planned`, so that later previews take it into account.
    """
    reader, scratch = PlanReader(tx, fleet), planned.view
    pool = reader.by_name(Pool, resource.spec.pool)
    if pool is None:
        return _does_not_fit(missing_pool(resource.spec.pool, "reservation"))
    _, end = resource.window(tx.now)
    if end is not None and end <= tx.now:
        return _does_not_fit(TOO_LATE)
    policy = policy_for(pool, fleet.scheduling)
    held = tuple(reader.allocations(uid=resource.uid))
    current, inside = current_placements(resource, held, scratch), allocations_inside(resource, held, scratch)
    allocation_ids = [booking.id for booking in held]
    with scratch.without([*allocation_ids, *inside]) as view:
        turn = reservation_turn(reader, planned, pool, resource)
        with view.with_claims(queueing.held_claims(resource, turn, held)):
            result, members = _evaluate(resource, reader, view, policy, current)
        booking = [allocation(resource, member, number, view, tx.now) for number, member in enumerate(members)]
        verdict = queueing.check(resource, turn, view, policy, booking=booking, current=held)
    if isinstance(verdict, TooLarge):
        return _does_not_fit(verdict.message)
    if turn is not None and verdict is not None and (verdict.limit or not resource.spec.preempts):
        reason = enqueue(planned, pool.name, turn, verdict, may_hold=not held)
        return result | _does_not_fit(reason) | {"queued": True}
    if members:
        for allocation_id in allocation_ids:
            scratch.drop_claim(allocation_id)
        for number, member in enumerate(members):
            scratch.put_claim(claim_of(allocation(resource, member, number, scratch, tx.now)))
    return result


def _evaluate(
    resource: Reservation,
    reader: FleetReader,
    view: FleetView,
    policy: PoolPolicy,
    current: Sequence[CurrentPlacement],
) -> tuple[Document, Sequence[Placed]]:
    """Return the preview document and the placements that the reservation would get."""
    request = reservation_request(resource, reader.now)
    staying = keep_in_place(request, view, policy, current) if current else ()
    if staying:
        return {"fits": True, "candidates": _members(staying)}, staying
    if resource.spec.gang is not None:
        gang_spec = resource.spec.gang
        gang_result = gang(request, view, policy, size=gang_spec.size, domain=gang_spec.domain)
        if not gang_result.members:
            return _does_not_fit(unschedulable_message(gang_result.reason, policy)) | _preempting(
                reader, resource, request, view, policy
            ), ()
        return {"fits": True, "candidates": _members(gang_result.members)}, gang_result.members
    result = place(request, view, policy, first=MAX_CANDIDATES)
    if isinstance(result.outcome, Placed):
        candidates = [_candidate(ranked, request, view, policy) for ranked in result.ranked]
        return {"fits": True, "candidates": candidates}, (result.outcome,)
    assert isinstance(result.outcome, Unschedulable)
    failure = _does_not_fit(unschedulable_message(result.outcome.reason, policy))
    return failure | _preempting(reader, resource, request, view, policy), ()


def _does_not_fit(reason: str) -> Document:
    return {"fits": False, "candidates": [], "reason": reason}


def _members(members: Sequence[Placed]) -> list[Document]:
    return [{"node": member.node, "atoms": [device.id for device in member.devices]} for member in members]


def _candidate(ranked: Ranked, request: Request, view: FleetView, policy: PoolPolicy) -> Document:
    node = view.node(ranked.node)
    assert node is not None
    tier = next(tier for tier in policy.tiers if tier.name == ranked.tier)
    devices = (
        leased_devices(node) if request.lease else granted_devices(request, node, binpack=tier.packing == "binpack")
    )
    score = round(sum(ranked.key) / (1000 * SCALE), 6)
    return {"node": ranked.node, "atoms": [device.id for device in devices], "score": score}


def _preempting(
    reader: FleetReader, resource: Reservation, request: Request, view: FleetView, policy: PoolPolicy
) -> Document:
    """Return the preview's `preemptible` field, which names the reservations that would have to be preempted.

    The result is empty if this reservation may not preempt others, or would not fit even if it did.
    """
    preemptible = NOTHING_OCCUPIED if resource.spec.preemptible else occupied(reader, resource)
    result = (
        find_victims(resource, request, view, policy, preemptible, reader.now) if preemptible.reservations else None
    )
    if result is None or not result.victims:
        return {}
    start, _ = resource.window(reader.now)
    names = [
        name_within(resource.project, reservation.ref)
        for reservation in preemptible.reservations
        if reservation.uid in result.victims
    ]
    return {"preemptible": {"reservations": names, "startsAt": rfc3339(start)}}
