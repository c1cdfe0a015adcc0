"""Previews where a reservation would be booked now, without storing anything."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet, claim_of
from rmctl.controllers.kinds.reservation.preempting import NOTHING_OCCUPIED, find_victims, occupied
from rmctl.controllers.kinds.reservation.requests import (
    TOO_LATE,
    allocation,
    claims_inside,
    current_placements,
    no_place,
    policy_for,
    request_of,
)
from rmctl.controllers.messages import missing_pool
from rmctl.controllers.planning.reader import PlanReader
from rmctl.placement import FleetView, Placed, PoolPolicy, Ranked, Request, Unschedulable
from rmctl.placement.amounts import SCALE
from rmctl.placement.claims import granted_devices, leased
from rmctl.placement.gang import gang
from rmctl.placement.rebooking import CurrentPlacement, keep_in_place
from rmctl.placement.search.search import place
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation, name_within
from rmctl.store.db.transaction import Tx

MOST_CANDIDATES = 10


def preview_reservation(tx: Tx, resource: Reservation, fleet: Fleet, scratch: FleetView) -> Document:
    """{fits, candidates: [{node, atoms, score}], reason?, preemptible?}; the best candidate first.

    For a gang the candidates are the members of the best choice. A booked reservation keeps its place if it still fits.
    The best candidate is claimed on `scratch`, a copy of the view. Nothing is drawn at random.
    """
    reader = PlanReader(tx, fleet)
    pool = reader.by_name(Pool, resource.spec.pool)
    if pool is None:
        return _no(missing_pool(resource.spec.pool, "reservation"))
    _, end = resource.window(tx.now)
    if end is not None and end <= tx.now:
        return _no(TOO_LATE)
    policy = policy_for(pool, fleet.scheduling)
    held = tuple(reader.allocations(uid=resource.uid))
    its_own, inside = current_placements(resource, held, scratch), claims_inside(resource, held, scratch)
    own = [one.id for one in held]
    with scratch.without([*own, *inside]) as view:
        answer, members = _answer(resource, reader, view, policy, its_own)
    if members:
        for claim in own:
            scratch.drop_claim(claim)
        for number, one in enumerate(members):
            scratch.put_claim(claim_of(allocation(resource, one, number, scratch, tx.now)))
    return answer


def _answer(
    resource: Reservation,
    reader: FleetReader,
    view: FleetView,
    policy: PoolPolicy,
    its_own: Sequence[CurrentPlacement],
) -> tuple[Document, Sequence[Placed]]:
    """The answer, and the places that the reservation would take."""
    request = request_of(resource, reader.now)
    staying = keep_in_place(request, view, policy, its_own) if its_own else ()
    if staying:
        return {"fits": True, "candidates": _members(staying)}, staying
    if resource.spec.gang is not None:
        asked = resource.spec.gang
        found = gang(request, view, policy, size=asked.size, domain=asked.domain)
        if not found.members:
            return _no(no_place(found.reason, policy)) | _preempting(reader, resource, request, view, policy), ()
        return {"fits": True, "candidates": _members(found.members)}, found.members
    done = place(request, view, policy, first=MOST_CANDIDATES)
    if isinstance(done.answer, Placed):
        candidates = [_candidate(one, request, view, policy) for one in done.ranked]
        return {"fits": True, "candidates": candidates}, (done.answer,)
    assert isinstance(done.answer, Unschedulable)
    answer = _no(no_place(done.answer.reason, policy))
    return answer | _preempting(reader, resource, request, view, policy), ()


def _no(reason: str) -> Document:
    return {"fits": False, "candidates": [], "reason": reason}


def _members(members: Sequence[Placed]) -> list[Document]:
    return [{"node": one.node, "atoms": [atom.id for atom in one.devices]} for one in members]


def _candidate(one: Ranked, request: Request, view: FleetView, policy: PoolPolicy) -> Document:
    node = view.node(one.node)
    assert node is not None
    tier = next(tier for tier in policy.tiers if tier.name == one.tier)
    atoms = leased(node) if request.lease else granted_devices(request, node, binpack=tier.packing == "binpack")
    score = round(sum(one.key) / (1000 * SCALE), 6)
    return {"node": one.node, "atoms": [atom.id for atom in atoms], "score": score}


def _preempting(
    reader: FleetReader, resource: Reservation, request: Request, view: FleetView, policy: PoolPolicy
) -> Document:
    """The reservations that would have to be preempted; empty if that would not be enough, or is not allowed."""
    able = NOTHING_OCCUPIED if resource.spec.preemptible else occupied(reader, resource)
    found = find_victims(resource, request, view, policy, able, reader.now) if able.reservations else None
    if found is None or not found.victims:
        return {}
    start, _ = resource.window(reader.now)
    names = [name_within(resource.project, one.ref) for one in able.reservations if one.uid in found.victims]
    return {"preemptible": {"reservations": names, "startsAt": rfc3339(start)}}
