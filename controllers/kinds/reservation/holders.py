"""Keeps a reservation where its holder's jobs are, so that the two do not claim the same amount of capacity twice.

Jobs are placed without waiting for their reservation. Each member of the reservation is then booked around the jobs
on one node, and adopts them.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.fleet.changes import Amend
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import bookings
from rmctl.controllers.kinds.reservation.placers import Placed, PlacerContext, reserve
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.scheduling.backlog import lacks_capacity
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import asks_of, estimated_end, request_for, reservation_request
from rmctl.controllers.scheduling.turn import Turn, family_of
from rmctl.placement import Claim, Request, place
from rmctl.placement import Placed as Place
from rmctl.placement.gang import gang, member_request
from rmctl.placement.loans import find_booking
from rmctl.placement.rebooking import CurrentPlacement, keep_in_place
from rmctl.placement.reservations import CORDONED
from rmctl.resources import conditions
from rmctl.resources.instants import earliest, rfc3339
from rmctl.resources.intervals import overlap
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool_queue import GPU
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus, ref_within
from rmctl.resources.model import updated
from rmctl.resources.names import PERSONAL_PREFIX, job_display_name, job_ref
from rmctl.resources.records.allocation import DRAINING, Allocation
from rmctl.resources.records.messages import abridged
from rmctl.resources.values import changed


class Resident(NamedTuple):
    """An allocation of one of the holder's jobs, which the reservation could supply."""

    allocation: Allocation
    job: Job
    is_leaving: bool = False
    """Its node is draining, and nothing but capacity keeps the job there."""


class WaitingJob(NamedTuple):
    job: Job
    turn: Turn | None


class Holder(NamedTuple):
    residents: Sequence[Resident] = ()
    is_waiting: bool = False
    """One of its jobs has yet to be placed, so reserved capacity that is idle is not surplus."""
    queued: Sequence[WaitingJob] = ()
    """The jobs that lack nothing but capacity, or the start of the reservation."""
    is_awaited: bool = False
    """One of the waiting jobs could use what is reserved."""


NO_HOLDER = Holder()
MAX_NAMED_JOBS = 3
MAX_QUEUED = 16
"""How many queued jobs with the same requests are considered."""


def observe(reader: FleetReader, resource: Reservation) -> Holder:
    residents = []
    waiting = []
    start, end = resource.window(reader.now)
    queued: dict[Hashable, list[WaitingJob]] = {}
    for job in bookings.holder_jobs(reader, resource):
        named = job.spec.reservation
        is_named = named is not None and ref_within(job.project, named) == resource.ref
        if job.deleting or not (is_named or _is_useful(resource.spec, job)):
            continue
        if _is_queued(job, is_named=is_named):
            alike = queued.setdefault(family_of(job.project, job.spec), [])
            if len(alike) < MAX_QUEUED:
                alike.append(WaitingJob(job, reader.turn(job)))
        held = reader.allocations(uid=job.uid)
        is_done = job.status.phase == "completed" or job.status.verdict is not None or not job.spec.active
        if not (held or is_done):
            waiting.append(job)
        if job.project != resource.project:  # a reservation does not follow the jobs that it is shared with
            held = [each for each in held if each.inside == resource.uid]
        lost = bookings.lost_nodes(reader, held)
        for allocation in _current(job, held, resource):
            node = reader.fleet().node(allocation.node)
            if node is None or node.name in lost or not overlap(None, allocation.ends_at, max(start, reader.now), end):
                continue
            if allocation.inside == resource.uid or find_booking(node, allocation.inside) is None:
                is_leaving = DRAINING in node.no_schedule and _may_leave(job, reader.by_name(Drain, node.name))
                residents.append(Resident(allocation, job, is_leaving))
    residents.sort(key=lambda each: (each.allocation.inside != resource.uid, -each.allocation.capacity_milli))
    is_awaited = any(_is_useful(resource.spec, job) and not _is_too_large(resource.spec, job) for job in waiting)
    return Holder(residents, bool(waiting), [each for alike in queued.values() for each in alike], is_awaited)


def _is_too_large(spec: ReservationSpec, job: Job) -> bool:
    """Return True if the job fits no node, and the reservation could not change that."""
    ready = conditions.find(job.status.conditions, "Ready")
    gpus = sum(ask.count for ask in asks_of(job.spec) if ask.kind == GPU)
    return ready is not None and ready.reason == "NoFit" and 0 < spec.gpus < gpus


def _is_queued(job: Job, *, is_named: bool) -> bool:
    if was_paused(job) or (job.spec.gang_size is not None and job.spec.rank > 0):  # rank 0 places a gang
        return False
    if job.status.wait is not None and job.status.wait.reason in ("Reservation", "Turn"):
        return is_named
    return job.is_queued and lacks_capacity(job)


def _is_useful(spec: ReservationSpec, job: Job) -> bool:
    """Reserved devices do not follow a job that needs none, even if it could use the CPU that comes with them."""
    amounts, needs = spec.amounts, job.spec.requirements
    if job.spec.pool != spec.pool:
        return False
    if spec.devices and not spec.lease:
        return not {ask.kind for ask in asks_of(job.spec)}.isdisjoint(ask.device_class for ask in spec.devices)
    return bool(
        spec.lease
        or amounts.vcpu_milli
        or (amounts.memory_mib and needs.required_memory_mib)
        or (amounts.cores and needs.required_cores)
    )


def _current(job: Job, held: Sequence[Allocation], resource: Reservation) -> Sequence[Allocation]:
    """A moving job counts at its source until the cutover, unless its target is in the reservation already."""
    if job.spec.tasks is not None:
        return held
    move = job.status.move
    target = None if move is None or move.is_finished else move.target
    arriving = [each for each in held if each.instance == target and each.inside == resource.uid]
    return arriving or [each for each in held if each.instance == job.status.instance_id] or held


def _may_leave(job: Job, drain: Drain | None) -> bool:
    """The drain knows every obstacle, but may not have been reconciled yet."""
    if job.status.protection is not None or job.spec.runs_to_completion or was_paused(job):
        return False
    if drain is None or not drain.is_active:
        return False
    entries = (entry for entry in drain.status.jobs if job_ref(entry.job_id, entry.project) == job.ref)
    return all(entry.obstacle in (None, "NoFit") for entry in entries)


def book_around(
    resource: Reservation, residents: Sequence[Resident], intact: Sequence[Allocation], context: PlacerContext
) -> Placed | None:
    """Book as many members as possible around the residents, and the rest anywhere. Returns None if any has no place.

    `intact` are the current members that may remain as they are. The fleet must contain none of the current members.
    """
    with _Arrangement(resource, intact, context) as arrangement:
        for node in dict.fromkeys(resident.allocation.node for resident in residents):
            arrangement.surround([each.allocation for each in residents if each.allocation.node == node])
        return arrangement.finish() if arrangement.members or intact else None


class _Arrangement(ExitStack):
    """Chooses the members one after another. On exit, the fleet is as it was before."""

    def __init__(self, resource: Reservation, intact: Sequence[Allocation], context: PlacerContext) -> None:
        super().__init__()
        self.members: list[Allocation] = []
        self._resource, self._context, self._fleet = resource, context, context.fleet
        self._intact, self._idle = intact, list(intact)
        self._adoptions: list[Amend] = []
        self._request = reservation_request(resource, context.now, context.excluded)

    def surround(self, jobs: list[Allocation]) -> None:
        """Add members for the jobs on one node."""
        while jobs and len(self.members) < self._resource.spec.size:
            here = [member for member in self._idle if member.node == jobs[0].node]
            old = max(here, key=lambda member: _shares_devices(member, jobs[0]), default=None)
            group = _fill(self._request, sorted(jobs, key=lambda job: not (old and _shares_devices(old, job))))
            member = old if old and _covers(old, group) else self._book(group, old) or old
            group = [job for job in group if member is not None and _shares_devices(member, job)]
            if member is None or not group:
                del jobs[0]
                continue
            self._idle = [other for other in self._idle if other is not old]
            jobs = [job for job in jobs if job not in group]
            outside = [job for job in group if job.inside != member.uid]
            self._adoptions += [Amend(job, _adopted(job, member)) for job in outside]
            self.enter_context(self._fleet.without([job.id for job in group]))
            self._add(member)

    def _book(self, group: Sequence[Allocation], old: Allocation | None) -> Allocation | None:
        node = self._fleet.node(group[0].node)
        assert node is not None
        in_use = dict.fromkeys(booking.device for job in group for booking in job.devices)
        booked = (booking.device for booking in (old.devices if old else ()))
        devices = dict.fromkeys((*in_use, *booked, *(node.board.ids if node.board else ())))
        request = member_request(self._request, len(self.members))
        request = replace(request, resumes=self._may_resume(node.name))
        neighbors = [_as_claim(member) for member in self._idle if member is not old]
        with self._fleet.without([job.id for job in group]), self._fleet.with_claims(neighbors) as fleet:
            current = CurrentPlacement(node.name, tuple(devices), len(in_use))
            placed = keep_in_place(request, fleet, self._context.policy, [current])
            return self._new_member(placed[0]) if placed else None

    def _may_resume(self, name: str) -> bool:
        """A booked reservation joins its jobs even on a node that accepts no new work."""
        node = self._fleet.node(name)
        reasons = set(() if node is None else node.no_schedule)
        return bool(self._intact and reasons) and reasons <= {DRAINING, CORDONED}

    def _new_member(self, placed: Place) -> Allocation:
        taken = {int(member.instance) for member in (*self._intact, *self.members)}
        number = min(set(range(len(taken) + 1)) - taken)
        return bookings.allocation(self._resource, placed, number, self._fleet, self._context.now)

    def _add(self, member: Allocation) -> None:
        self.members.append(member)
        self.enter_context(self._fleet.with_claims([_as_claim(member)]))

    def finish(self) -> Placed | None:
        """Add the members that no job is using. Those on closed nodes are kept only if there is no other place."""
        drained = bookings.nodes_to_leave(self._idle, self._fleet, self._context.now)
        for member in [member for member in self._idle if member.node not in drained][: self._missing]:
            self._add(member)
        for placed in self._place_missing() if self._missing else ():
            self._add(self._new_member(placed))
        for member in [member for member in self._idle if member.node in drained][: self._missing]:
            self._add(member)
        if self._missing:
            return None
        members = tuple(sorted(self.members, key=lambda member: member.id))
        new = (member for member in members if member not in self._intact)
        reserves = (reserve(each, self._request, self._fleet, resumes=self._may_resume(each.node)) for each in new)
        return Placed(members, (*self._adoptions, *reserves))

    @property
    def _missing(self) -> int:
        return self._resource.spec.size - len(self.members)

    def _place_missing(self) -> Sequence[Place]:
        """Prefer the domain of the first member."""
        gang_spec, context, requests = self._resource.spec.gang, self._context, [self._request]
        domain = "" if gang_spec is None else gang_spec.domain
        first = self._fleet.node(self.members[0].node) if self.members else None
        if first is not None and (value := first.label(domain)) is not None:
            requests.insert(0, replace(self._request, labels={**self._request.labels, domain: value}))
        for request in requests:
            result = gang(request, self._fleet, context.policy, size=self._missing, domain=domain, seed=context.seed)
            if result.members:
                return result.members
        return ()


def _as_claim(member: Allocation) -> Claim:
    """The ID differs from that of any stored claim, which `with_claims` would otherwise drop."""
    return claim_of(member)._replace(allocation=f"member/{member.id}")


def _fill(request: Request, jobs: Sequence[Allocation]) -> list[Allocation]:
    """Return the first jobs that use up one member. The last one may take the rest of what it needs from the node."""
    return [job for count, job in enumerate(jobs) if _has_capacity(request, jobs[:count])]


def _has_capacity(request: Request, jobs: Sequence[Allocation], members: int = 1) -> bool:
    if request.lease:
        return True
    if request.devices:
        reserved = sum(ask.count * ask.units for ask in request.devices)
        return sum(booking.units for job in jobs for booking in job.devices) < members * reserved
    amounts = request.amounts.by_name().items()
    return all(sum(job.amounts[name] for job in jobs) < members * amount for name, amount in amounts if amount)


def _devices_of(*allocations: Allocation) -> set[str]:
    return {booking.device for allocation in allocations for booking in allocation.devices}


def _shares_devices(member: Allocation, job: Allocation) -> bool:
    return member.lease or not member.devices or bool(_devices_of(member) & _devices_of(job))


def _covers(member: Allocation, jobs: Sequence[Allocation]) -> bool:
    """Return True if no other choice of devices would have more in common with the jobs."""
    booked, used = _devices_of(member), _devices_of(*jobs)
    return member.lease or booked >= used or booked <= used


def _adopted(job: Allocation, member: Allocation) -> Allocation:
    """A job that has found capacity by itself keeps it when the reservation ends."""
    if job.is_reserved or job.tenure == "borrowed":
        return changed(job, inside=member.uid, tenure=None, ends_at=earliest((job.ends_at, member.ends_at)))
    return changed(job, inside=member.uid, tenure="adopted")


def can_follow(leaving: Sequence[Resident], placed: Placed, context: PlacerContext) -> bool:
    """Return True if each job that is leaving a drained node would be placed in the new booking."""
    with context.fleet.with_claims([_as_claim(member) for member in placed.allocations]) as fleet:
        for _, job, _ in leaving:
            request = request_for(
                job.ref, job.spec, (), fleet, now=context.now, pin=job.data_node, durable=job.status.needs_durable_node
            )
            outcome = place(request, fleet, context.policy).outcome
            if not isinstance(outcome, Place) or outcome.inside is None:
                return False
    return True


def describe_outsiders(resource: Reservation, holder: Holder, members: Sequence[Allocation], now: float) -> str | None:
    """Name the jobs that hold capacity of their own, although the reservation is not used up."""
    inside, outside = [], []
    for job, _, is_leaving in holder.residents:
        is_booked = any(member.node == job.node and _shares_devices(member, job) for member in members)
        if is_leaving or (is_booked and job.inside == resource.uid):
            inside.append(job)
        else:
            outside.append(job)
    spec = resource.spec
    if not outside or (spec.lease and len({job.node for job in inside}) >= spec.size):
        return None
    if not _has_capacity(reservation_request(resource, now), inside, spec.size):
        return None
    job = outside[0]
    name = next(name_job(resource, each.job) for each in holder.residents if each.allocation is job)
    if job.inside == resource.uid and job.is_reserved:
        return f"{name} is still on {job.node}, where it started in the reservation"
    return f"{name} is on {job.node}, outside the reservation"


def warn_of_earlier_jobs(resource: Reservation, residents: Sequence[Resident], decision: Decision) -> Decision:
    """Say so if a project's GPUs were booked around a job that did not ask for them, and is using them."""
    status = decision.status
    if not isinstance(status, ReservationStatus) or not resource.spec.for_project or status.start is None:
        return decision
    booked = {(held.node, device.id) for held in status.allocations for device in held.devices}
    earlier = []
    used: set[tuple[str, str]] = set()
    for held, job, _ in residents:
        devices = booked.intersection((held.node, device) for device in _devices_of(held))
        is_earlier = (held.starts_at or math.inf) < resource.created_at and job.spec.reservation is None
        if devices and is_earlier and held.tenure != "borrowed":
            earlier.append(job)
            used |= devices
    if not earlier or not resource.spec.gpus:
        return decision
    names = sorted({name_job(resource, job) for job in earlier})
    verbs = "was already running, and occupies" if len(names) == 1 else "were already running, and occupy"
    last = max(map(expected_end, earlier))
    until = f" until {rfc3339(math.ceil(last))}" if last < math.inf else ""
    share = f"{len(used)} of its {len(booked)} GPUs" if len(booked) > 1 else "its GPU"
    return with_warning(decision, f"{abridged(names, MAX_NAMED_JOBS)} {verbs} {share}{until}")


def with_warning(decision: Decision, warning: str) -> Decision:
    status = decision.status
    assert isinstance(status, ReservationStatus)
    ready, *others = status.conditions
    conditions = (updated(ready, message=f"{ready.message}; {warning}"), *others)
    return replace(
        decision, status=updated(status, conditions=conditions, warnings=(*(status.warnings or ()), warning))
    )


def expected_end(job: Job) -> float:
    """Return when the running job should have ended, or infinity. An array starts task after task."""
    started_at = job.status.started_at
    if started_at is None or job.spec.tasks is not None:
        return math.inf
    return estimated_end(job.spec, started_at) or math.inf


def name_job(resource: Reservation, job: Job) -> str:
    """Members see each other's jobs, but other projects do not."""
    name = job_display_name(job.name)
    if job.project == resource.project:
        return name
    if job.spec.owner and resource.project.startswith(PERSONAL_PREFIX):
        return f"{name} of {job.spec.owner}"
    return "a job in another project"
