"""Turns a reservation into a request to the placer, and the answer into allocations."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.placement_requests import asks_of_devices, policy_of
from rmctl.controllers.placement_settings import Scheduling
from rmctl.placement import Amounts, FleetView, Placed, PoolPolicy, Request, capability_labels
from rmctl.placement.rebooking import CurrentPlacement
from rmctl.resources.devices import Booking
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Held, HeldDevice, Reservation, ReservationSpec, ReservedAmounts
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING, Allocation

DEVICE_LIMITS = "devices.limits"
TOO_LATE = "has ended: no place was found for it in time"
KUBERNETES = "binding.kubernetes"


def request_of(resource: Reservation, now: float, excluded: Mapping[str, str] | None = None) -> Request:
    """The request for one member of the reservation."""
    spec = resource.spec
    start, end = resource.window(now)
    return Request(
        owner=f"{resource.project}/{resource.name}",
        pool=spec.pool,
        bundle=resource.name,
        role="primary",
        job=resource.name,
        amounts=Amounts(spec.amounts.vcpu_milli, spec.amounts.cores, spec.amounts.memory_mib),
        labels=capability_labels(capabilities(spec)),
        excluded=dict(excluded or {}),
        exclusive=spec.lease,
        tenant=spec.tenant,
        devices=asks_of_devices(spec.devices),
        lease=spec.lease,
        start=start,
        end=end,
        at_once=start <= now,
    )


def holder_of(project: str, spec: ReservationSpec) -> str | None:
    """The bundle or job that holds the reservation, as the placer names it; None if the text names neither."""
    holder = (spec.holder or "").removeprefix("bundle/").removeprefix("job/")
    names = holder.split("/")
    return f"{project}/{'.'.join(names)}" if holder and len(names) in (1, 3) else None


def capabilities(spec: ReservationSpec) -> tuple[str, ...]:
    """The capabilities that a node needs for this kind of reservation."""
    if spec.binding == "kubernetes":
        return (KUBERNETES,)
    return (DEVICE_LIMITS,) if spec.devices and not spec.lease else ()


def allocation(resource: Reservation, placed: Placed, number: int, fleet: FleetView, now: float) -> Allocation:
    spec = resource.spec
    start, end = resource.window(now)
    amounts = Amounts(spec.amounts.vcpu_milli, spec.amounts.cores, spec.amounts.memory_mib)
    node = fleet.node(placed.node)
    if spec.lease and node is not None:
        free = node.over(request_of(resource, now)).free
        amounts = Amounts(*(max(amount, 0) for amount in free))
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
        devices=tuple(Booking(atom.id, atom.units) for atom in placed.devices),
        starts_at=start,
        ends_at=end,
        tenant=spec.tenant,
        lease=spec.lease,
        holder=holder_of(resource.project, resource.spec),
    )


def is_damaged(allocations: Sequence[Allocation], fleet: FleetView, lost: Collection[str]) -> bool:
    """Whether one of the nodes is lost or deleted, or one of the devices missing or unhealthy."""
    for one in allocations:
        node = fleet.node(one.node)
        if node is None or one.node in lost:
            return True
        board = node.board
        usable = set() if board is None else {name for at, name in enumerate(board.ids) if board.layout.usable[at]}
        if any(booking.device not in usable for booking in one.devices):
            return True
    return False


def drained_nodes(allocations: Sequence[Allocation], fleet: FleetView) -> list[str]:
    nodes = (fleet.node(name) for name in dict.fromkeys(allocation.node for allocation in allocations))
    return [node.name for node in nodes if node is not None and DRAINING in node.no_schedule]


def held_amounts(one: Allocation) -> Held:
    return Held(
        node=one.node,
        devices=tuple(HeldDevice(id=booking.device, units=booking.units) for booking in one.devices),
        amounts=ReservedAmounts(vcpu_milli=one.capacity_milli, memory_mib=one.memory_mib, cores=one.cores),
    )


def jobs_of(reader: FleetReader, resource: Reservation, allocations: Sequence[Allocation]) -> tuple[Ref, ...]:
    """The jobs for which the capacity is reserved, and those that are inside, perhaps of a former holder."""
    nodes = dict.fromkeys(one.node for one in allocations)
    inside = (one.owner for node in nodes for one in reader.allocations(node=node) if one.inside == resource.uid)
    return tuple(dict.fromkeys((*_holder_jobs(reader, resource), *inside)))


def _holder_jobs(reader: FleetReader, resource: Reservation) -> tuple[Ref, ...]:
    holder = (holder_of(resource.project, resource.spec) or "").rpartition("/")[2]
    jobs = reader.bundle_jobs(holder.partition(".")[0], resource.project) if holder else ()
    return tuple(job.ref for job in jobs if "." not in holder or job.name == holder)


def current_placements(
    resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView
) -> tuple[CurrentPlacement, ...]:
    """The present place of each member, those with devices in use first; none if the gang has grown."""
    inside = [claim for name in claims_inside(resource, allocations, fleet) if (claim := fleet.claim(name)) is not None]
    used = {(claim.node, device) for claim in inside for device, _ in claim.devices}
    found = []
    for one in allocations:
        mine = [booking.device for booking in one.devices]
        first = [device for device in mine if (one.node, device) in used]
        found.append(
            CurrentPlacement(one.node, (*first, *(device for device in mine if device not in first)), len(first))
        )
    size = 1 if resource.spec.gang is None else resource.spec.gang.size
    busy = {claim.node for claim in inside}
    found.sort(key=lambda seat: (-seat.kept, seat.node not in busy))
    return tuple(found[:size]) if size <= len(found) else ()


def lost_nodes(reader: FleetReader, allocations: Sequence[Allocation]) -> frozenset[str]:
    """The lost nodes among those of the allocations."""
    found = (reader.by_name(Node, name) for name in {one.node for one in allocations})
    return frozenset(node.name for node in found if node is not None and node.status.phase == "lost")


def claims_inside(resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView) -> list[str]:
    """The allocations of jobs inside the reservation."""
    nodes = (fleet.node(name) for name in dict.fromkeys(one.node for one in allocations))
    claims = (claim for node in nodes if node is not None for claim in node.claims.values())
    return [claim.allocation for claim in claims if claim.inside and claim.reservation == resource.uid]


def is_whole(resource: Reservation, allocations: Sequence[Allocation]) -> bool:
    """Whether the booking lasts as long as it should. A stronger reservation can have cut it short."""
    if not allocations or allocations[0].ends_at is None:
        return True
    spec, start = resource.spec, allocations[0].starts_at or 0.0
    end = spec.end if spec.duration_seconds is None else start + spec.duration_seconds
    return end is not None and allocations[0].ends_at >= end


def policy_for(pool: Pool, scheduling: Scheduling) -> PoolPolicy:
    """A reservation is booked on existing nodes only."""
    return replace(policy_of(pool.spec, scheduling, archived=pool.deleting), provisioning=False)


def no_place(reason: str, policy: PoolPolicy) -> str:
    elastic = any(tier.elastic for tier in policy.tiers)
    return (
        f"{reason}; no instance is launched for a reservation, but a spare-pool can provide nodes"
        if elastic
        else reason
    )
