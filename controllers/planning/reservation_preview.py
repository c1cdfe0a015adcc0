"""Reads from a sandbox where a reservation would be booked."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from rmctl.controllers.fleet.changes import Amend, Preempt, Reserve
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation.bookings import policy_for
from rmctl.controllers.kinds.reservation.placers import Inline, PlacerContext
from rmctl.controllers.kinds.reservation.preemption import occupied, plan_preemption
from rmctl.controllers.planning.sandbox import Reconcile, Sandbox
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.placement import FleetView, PoolPolicy, Ranked, Request
from rmctl.placement.amounts import SCALE
from rmctl.placement.claims import granted_devices, leased_devices
from rmctl.placement.search.search import place
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation, ReservationStatus, name_within
from rmctl.resources.names import Ref

MAX_CANDIDATES = 10


class ReservationPreviews:
    """Create it before the sandbox runs. A preview is {fits, candidates: [{node, atoms, score}], reason, queued}.

    Candidates are listed best first, or one per member of a gang. A reservation that would fit only by preempting
    others does not fit, and names them in `preemptible`. The jobs that would give way are in `preemptedJobs`.
    """

    def __init__(self, sandbox: Sandbox, reservations: Sequence[Reservation]) -> None:
        self._sandbox = sandbox
        self._notes: dict[Ref, Document] = {reservation.ref: {} for reservation in reservations}
        sandbox.on_reconcile.append(self._note)
        sandbox.enqueue(self._notes)

    def read(self, ref: Ref, reader: FleetReader) -> Document:
        reservation, note = reader.by_name(Reservation, ref.name, ref.project), self._notes[ref]
        if reservation is None or reservation.status.observed_generation != reservation.generation:
            return {"fits": True, "candidates": [], "reason": self._sandbox.problem or "it is paused"}
        status, booked = reservation.status, sorted(reader.allocations(uid=reservation.uid), key=attrgetter("node"))
        if not booked or status.booked_generation != reservation.generation or "preemptible" in note:
            queued = {"queued": True} if status.queue is not None else {}
            return {"fits": False, "reason": _reason(status), **note, "candidates": [], **queued}
        members = [{"node": member.node, "atoms": [booking.device for booking in member.devices]} for member in booked]
        idle = conditions.find(status.conditions, "IdleCost")
        cost = {} if idle is None else {"idleCost": idle.message}
        return {"fits": True, **note, "candidates": note.get("candidates") or members, **cost}

    def _note(self, reconcile: Reconcile) -> None:
        """Note what the decision does not record: the runners-up, and what preempting would achieve."""
        resource, reader, view, decision = reconcile
        status = decision.status
        if resource.ref not in self._notes or not isinstance(status, ReservationStatus) or status.phase == "expired":
            return
        assert isinstance(resource, Reservation)
        note, pool = self._notes[resource.ref], reader.by_name(Pool, resource.spec.pool)
        if pool is None or "preemptible" in note or resource.status.booked_generation == resource.generation:
            return
        request, policy = reservation_request(resource, reader.now), policy_for(pool, reader.scheduling())
        kinds = set(map(type, decision.ledger_changes))
        amended = (change.after for change in decision.ledger_changes if isinstance(change, Amend))
        if jobs := dict.fromkeys(job.owner for job in amended if job.tenure == "borrowed"):
            note["preemptedJobs"] = [view.turn.contender.name_of(job, None) for job in jobs]
        if Reserve in kinds and Preempt not in kinds:
            is_new = resource.spec.gang is None and not view.allocations and Amend not in kinds
            ranked = place(request, reader.fleet(), policy, first=MAX_CANDIDATES).ranked if is_new else ()
            note["candidates"] = [_candidate(entry, request, reader.fleet(), policy) for entry in ranked]
        elif preempting := _preempting(reader, resource, policy):
            note.update(preempting, reason=_reason(status))


def _reason(status: ReservationStatus) -> str:
    booked = conditions.find(status.conditions, "Booked")
    if booked is not None and booked.status == "True":  # that is the earlier booking
        booked = conditions.find(status.conditions, "Unschedulable")
    return "" if booked is None else booked.message


def _candidate(ranked: Ranked, request: Request, view: FleetView, policy: PoolPolicy) -> Document:
    node = view.node(ranked.node)
    assert node is not None
    tier = next(tier for tier in policy.tiers if tier.name == ranked.tier)
    devices = (
        leased_devices(node) if request.lease else granted_devices(request, node, binpack=tier.packing == "binpack")
    )
    score = round(sum(ranked.key) / (1000 * SCALE), 6)
    return {"node": ranked.node, "atoms": [device.id for device in devices], "score": score}


def _preempting(reader: FleetReader, resource: Reservation, policy: PoolPolicy) -> Document:
    """Return the preview's `preemptible` field, which names the reservations that would have to be preempted.

    The result is empty if this reservation may not preempt others, or would not fit even if it did.
    """
    if resource.spec.preemptible or not (preemptible := occupied(reader, resource)).reservations:
        return {}
    context = PlacerContext(reader.fleet(), policy, reader.now)
    result = plan_preemption(resource, context, preemptible, partial(Inline().place, resource))
    if result is None or not result.victims:
        return {}
    start, _ = resource.window(reader.now)
    names = [name_within(resource.project, each.ref) for each in result.victims]
    return {"preemptible": {"reservations": names, "startsAt": rfc3339(start)}}
