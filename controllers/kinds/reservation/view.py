"""The state that a reservation reconcile reads."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import (
    availability,
    bookings,
    extension,
    holders,
    idle_cost,
    left_behind,
    preemption,
)
from rmctl.controllers.kinds.reservation.holders import NO_HOLDER, Holder
from rmctl.controllers.kinds.reservation.preemption import (
    NOTHING_OCCUPIED,
    Occupied,
)
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.controllers.scheduling.turn import Turn
from rmctl.placement import FleetView
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import (
    Reservation,
)
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


@dataclass(frozen=True)
class ReservationView:
    """The state that a reservation reconcile reads."""

    pool: Pool | None = None
    allocations: Sequence[Allocation] = ()
    fleet: FleetView = field(default_factory=FleetView)
    lost: Collection[str] = ()
    """The lost nodes on which the reservation has allocations."""
    occupied: Occupied = NOTHING_OCCUPIED
    """The capacity that this reservation may preempt."""
    preemption_requests: Sequence[str] = ()
    """Higher-priority reservations that are asking to preempt this reservation."""
    scheduling: Scheduling = DEFAULT_SCHEDULING
    backlog: Sequence[Reservation] = ()
    """The pool's pending reservations, oldest first."""
    jobs: Sequence[Ref] = ()
    """The jobs that may use the reservation, are running in it, or may be borrowing from it."""
    instances: Sequence[Node] = ()
    holder: Holder = NO_HOLDER
    holder_priority: int = 0
    dependents: left_behind.Dependents = left_behind.NO_DEPENDENTS
    loans: Sequence[availability.Loan] = ()
    extending: extension.Extension | None = None
    turn: Turn | None = None
    """The reservation's standing in its pool's queue. None if the pool has no `queue`."""
    outranked: bool = False
    """The pool has a `queue`, and an entry ahead of this one may fit."""
    server_started_at: float = 0.0


def observe(resource: Reservation, reader: FleetReader) -> ReservationView:
    allocations = tuple(reader.allocations(uid=resource.uid))
    turn = reader.turn(resource)
    holder = holders.observe(reader, resource)
    return ReservationView(
        turn=turn,
        server_started_at=reader.server_started_at,
        outranked=turn is not None and reader.is_outranked(resource),
        pool=reader.by_name(Pool, resource.spec.pool),
        instances=idle_cost.observe(resource, reader),
        allocations=allocations,
        lost=bookings.lost_nodes(reader, allocations),
        fleet=reader.fleet(),
        scheduling=reader.scheduling(),
        backlog=reader.pending_reservations(resource.spec.pool, resource.ref),
        occupied=preemption.displaceable(reader, resource),
        loans=availability.observe_loans(reader, allocations),
        extending=extension.observe(reader, resource, allocations),
        preemption_requests=preemption.preempting(reader, resource) if allocations else (),
        jobs=bookings.jobs_of(reader, resource, allocations),
        holder=holder,
        dependents=left_behind.observe(reader, resource, allocations, holder.residents),
        holder_priority=bookings.holder_priority(reader, resource),
    )
