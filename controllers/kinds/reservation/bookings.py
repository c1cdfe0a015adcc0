"""Converts a reservation's placements into allocations, and examines the allocations that it has."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.scheduling.placement_requests import policy_of, reservation_request
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.placement import Amounts, Claim, FleetView, NodeView, Placed, PoolPolicy
from rmctl.placement.claims import amounts_on
from rmctl.placement.rebooking import CurrentPlacement
from rmctl.placement.request import project_of
from rmctl.placement.reservations import CORDONED
from rmctl.placement.wording import drained_at
from rmctl.resources.devices import Booking
from rmctl.resources.intervals import overlap
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Held, HeldDevice, Reservation, ReservedAmounts
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING, Allocation, holder_names

TOO_LATE = "expired before capacity became available"


def allocation(resource: Reservation, placed: Placed, number: int, fleet: FleetView, now: float) -> Allocation:
    spec = resource.spec
    start, end = resource.window(now)
    request = reservation_request(resource, now)
    node = fleet.node(placed.node)
    amounts = amounts_on(request, node)
    if spec.lease and node is not None:
        free = node.over(request).free
        amounts = free.combine(Amounts(), max)
    return Allocation(
        id=f"{resource.uid}.{resource.generation}.{number}",
        uid=resource.uid,
        owner=resource.ref,
        instance=str(number),
        pool=spec.pool,
        node=placed.node,
        capacity_milli=amounts.capacity_milli,
        cores=amounts.cores,
        memory_mib=amounts.memory_mib,
        exclusive=spec.lease,
        devices=tuple(Booking(device.id, device.units) for device in placed.devices),
        starts_at=start,
        ends_at=end,
        tenant=spec.tenant,
        lease=spec.lease,
        holder=resource.holder,
    )


def is_damaged(allocations: Sequence[Allocation], fleet: FleetView, lost: Collection[str]) -> bool:
    """Return True if a booked node is lost or deleted, or if a booked device is missing or unhealthy.

    That is expected during maintenance, and says nothing about a booking that begins afterwards.
    """
    for booked in allocations:
        node = fleet.node(booked.node)
        if node is None:
            return True
        if DRAINING in node.no_schedule and node.reopens_by(booked.starts_at):
            continue
        if booked.node in lost or failed_devices([booked], node):
            return True
    return False


def failed_devices(members: Sequence[Allocation], node: NodeView) -> list[str]:
    """Return the booked devices that the node no longer has, or that are unhealthy."""
    board = node.board
    usable = set() if board is None else {name for index, name in enumerate(board.ids) if board.layout.usable[index]}
    return sorted({booking.device for member in members for booking in member.devices} - usable)


def nodes_to_leave(allocations: Sequence[Allocation], fleet: FleetView, now: float) -> list[str]:
    """Return the booked nodes that are draining and, until the start, those that will not accept the holder's jobs."""
    names = []
    for booked in allocations:
        node = fleet.node(booked.node)
        if node is None:
            continue
        is_upcoming = (booked.starts_at or now) > now
        if _is_draining(booked, node) or (is_upcoming and describe_closure(booked, node)):
            names.append(node.name)
    return list(dict.fromkeys(names))


def describe_closure(booked: Allocation, node: NodeView | None) -> str | None:
    """Say why the node does not, or will not, accept the holder's jobs."""
    if node is None:
        return None
    if _is_draining(booked, node):
        return f"{node.name} is closed for maintenance until an operator uncordons it"
    if CORDONED in node.no_schedule and not booked.lease:
        return f"{node.name} is cordoned until an operator uncordons it"
    if node.drain_at is not None and overlap(node.drain_at, node.drain_until, booked.starts_at, booked.ends_at):
        return f"{node.name} {drained_at(node.drain_at, node.drain_until)}"
    return None


def describe_blocking_closure(booked: Allocation, node: NodeView, now: float) -> str | None:
    """Leave out a drain that is scheduled during an active booking, which moves only when that drain begins."""
    is_active = (booked.starts_at or now) <= now
    return describe_closure(booked, node.like(drain_at=None) if is_active else node)


def _is_draining(booked: Allocation, node: NodeView) -> bool:
    return DRAINING in node.no_schedule and not node.reopens_by(booked.starts_at)


def abutting_placements(resource: Reservation, fleet: FleetView, now: float) -> list[CurrentPlacement]:
    """Return the nodes and devices of a booking of the same holder that ends at the start, or starts at the end."""
    start, end = resource.window(now)
    neighbors: dict[str | None, list[CurrentPlacement]] = {}
    for claim in fleet.held_for(holder_names(resource.holder)[:1]):
        abuts = claim.end == start or (end is not None and claim.start == end)
        node = fleet.node(claim.node) if abuts and project_of(claim.owner) == resource.project else None
        if node is not None:
            own = [device for device, _ in claim.devices]
            devices = dict.fromkeys((*own, *(node.board.ids if node.board else ())))
            neighbors.setdefault(claim.reservation, []).append(CurrentPlacement(node.name, tuple(devices)))
    size = resource.spec.size
    return next((members[:size] for members in neighbors.values() if len(members) >= size), [])


def held_amounts(booked: Allocation) -> Held:
    return Held(
        node=booked.node,
        devices=tuple(HeldDevice(id=booking.device, units=booking.units) for booking in booked.devices),
        amounts=ReservedAmounts(vcpu_milli=booked.capacity_milli, memory_mib=booked.memory_mib, cores=booked.cores),
    )


def jobs_of(reader: FleetReader, resource: Reservation, allocations: Sequence[Allocation]) -> tuple[Ref, ...]:
    """Return the holder's jobs, the jobs of a previous holder, and the jobs that may be borrowing the capacity."""
    nearby = _job_claims(filter(None, map(reader.fleet().node, {booked.node for booked in allocations})))
    others = (_job_of(claim) for claim in nearby if claim.reservation == resource.uid or claim.borrowed)
    return tuple(dict.fromkeys((*(job.ref for job in holder_jobs(reader, resource)), *others)))


def jobs_in_other_reservations(resource: Reservation, members: Sequence[Allocation], fleet: FleetView) -> list[Ref]:
    """Return the holder's jobs that are running in other reservations on the booked nodes."""
    nearby = _job_claims(filter(None, map(fleet.node, {member.node for member in members})))
    refs = (_job_of(claim) for claim in nearby if claim.inside and claim.reservation != resource.uid)
    return list(dict.fromkeys(filter(resource.is_held_for, refs)))


def holder_jobs(reader: FleetReader, resource: Reservation) -> list[Job]:
    """Of a project's jobs, which may be many, return only those that hold or need capacity."""
    if resource.spec.for_project:
        placed = map(_job_of, _job_claims(reader.fleet().pool(resource.spec.pool)))
        refs = dict.fromkeys((*filter(resource.is_held_for, placed), *reader.unplaced_holders(resource)))
        return [job for job in map(reader.find, refs) if isinstance(job, Job)]
    jobs = reader.bundle_jobs(resource.spec.holder_bundle, resource.project) if resource.spec.holder_bundle else ()
    return [job for job in jobs if resource.is_held_for(job.ref)]


def _job_claims(nodes: Iterable[NodeView]) -> list[Claim]:
    """Unlike the ledger, the fleet view can skip a node's bookings without parsing them."""
    claims = (claim for node in nodes for claim in node.claims.values() if claim.inside or not claim.reservation)
    return sorted(claims, key=lambda claim: claim.allocation)


def _job_of(claim: Claim) -> Ref:
    project, _, name = claim.owner.partition("/")
    return Ref("job", name, project)


def current_placements(
    resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView
) -> tuple[CurrentPlacement, ...]:
    """Return the node and devices that each member of the reservation currently holds.

    Members that jobs are using come first, so they are the ones that remain if the gang has shrunk. The result is empty
    if the spec now asks for more members than are booked.
    """
    inside = [
        claim for name in allocations_inside(resource, allocations, fleet) if (claim := fleet.claim(name)) is not None
    ]
    used = {(claim.node, device) for claim in inside for device, _ in claim.devices}
    placements = []
    for booked in allocations:
        devices = [booking.device for booking in booked.devices]
        in_use = [device for device in devices if (booked.node, device) in used]
        placements.append(
            CurrentPlacement(
                booked.node, (*in_use, *(device for device in devices if device not in in_use)), len(in_use)
            )
        )
    size = resource.spec.size
    busy = {claim.node for claim in inside}
    placements.sort(key=lambda placement: (-placement.in_use, placement.node not in busy))
    return tuple(placements[:size]) if size <= len(placements) else ()


def holder_priority(reader: FleetReader, resource: Reservation) -> int:
    """Return the holder's priority while the reservation is waiting for its first booking, or 0."""
    name = resource.spec.holder_bundle if resource.is_unbooked else ""
    bundle = reader.by_name(Bundle, name, resource.project) if name else None
    return 0 if bundle is None else bundle.spec.priority


def lost_nodes(reader: FleetReader, allocations: Sequence[Allocation]) -> frozenset[str]:
    """Return the names of the booked nodes that have been declared lost."""
    nodes = (reader.by_name(Node, name) for name in {booked.node for booked in allocations})
    return frozenset(node.name for node in nodes if node is not None and node.status.phase == "lost")


def allocations_inside(resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView) -> list[str]:
    """Return the allocation ids of the jobs that are running in the reservation."""
    nodes = (fleet.node(name) for name in dict.fromkeys(booked.node for booked in allocations))
    claims = (claim for node in nodes if node is not None for claim in node.claims.values())
    return [claim.allocation for claim in claims if claim.inside and claim.reservation == resource.uid]


def has_full_duration(resource: Reservation, allocations: Sequence[Allocation]) -> bool:
    """Return True if the booking lasts as long as the spec requests. Preemption can cut a booking short."""
    if not allocations or allocations[0].ends_at is None:
        return True
    spec, start = resource.spec, allocations[0].starts_at or 0.0
    end = spec.end if spec.duration_seconds is None else start + spec.duration_seconds
    return end is not None and allocations[0].ends_at >= end


def policy_for(pool: Pool, scheduling: Scheduling) -> PoolPolicy:
    """Return the pool's policy without provisioning, since reservations are booked only on existing nodes."""
    return replace(policy_of(pool.spec, scheduling, archived=pool.deleting), provisioning=False)


def unschedulable_message(reason: str, policy: PoolPolicy) -> str:
    elastic = any(tier.elastic for tier in policy.tiers)
    return f"{reason}; reservations do not launch instances, but a spare-pool can provide nodes" if elastic else reason


def node_names(allocations: Sequence[Allocation]) -> str:
    return ", ".join(dict.fromkeys(allocation.node for allocation in allocations))


def releases(allocations: Sequence[Allocation]) -> tuple[Release, ...]:
    return tuple(Release(allocation.id) for allocation in allocations)


def match_spec(resource: Reservation, allocations: Sequence[Allocation]) -> bool:
    """Return True if the allocations were created for the current generation of the reservation's spec.

    The status may not show this yet, because a batch placement can book a reservation during another one's reconcile.
    """
    prefix = f"{resource.uid}.{resource.generation}."
    return bool(allocations) and all(allocation.id.startswith(prefix) for allocation in allocations)
