"""Reservation placers: `inline` places one reservation at a time, and `pool-lease` places a pool's whole backlog."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from rmctl.controllers.fleet.changes import LedgerChange, Reserve
from rmctl.controllers.kinds.reservation import bookings
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement import Placed as Place
from rmctl.placement.gang import gang
from rmctl.placement.rebooking import CurrentPlacement, keep_in_place
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


@dataclass(frozen=True)
class PlacerContext:
    """A placer's inputs, other than the reservation. Placers never read the clock or generate their own randomness.

    `backlog` holds the pool's pending reservations, oldest first, excluding paused ones.
    """

    fleet: FleetView
    policy: PoolPolicy
    now: float
    seed: int = 0
    excluded: Mapping[str, str] = field(default_factory=dict)
    backlog: Sequence[Reservation] = ()
    scheduling: Scheduling = DEFAULT_SCHEDULING


@dataclass(frozen=True)
class Placed:
    """A successful placement.

    `allocations` are this reservation's allocations. `ledger_changes` also cover other reservations placed in the
    same batch, and `wake` lists the reservations to enqueue.
    """

    allocations: tuple[Allocation, ...]
    ledger_changes: tuple[LedgerChange, ...]
    wake: tuple[Ref, ...] = ()


@dataclass(frozen=True)
class Pending:
    """A failed placement. `ledger_changes` are for other reservations that were placed in the same batch."""

    reason: str
    ledger_changes: tuple[LedgerChange, ...] = ()
    wake: tuple[Ref, ...] = ()


Outcome = Placed | Pending


class Placer(Protocol):
    """Chooses nodes for a reservation. The claims are validated and stored when the calling reconcile commits."""

    @property
    def id(self) -> str: ...
    def place(self, reservation: Reservation, context: PlacerContext) -> Outcome: ...


class Inline:
    id = "inline"

    def place(self, reservation: Reservation, context: PlacerContext) -> Outcome:
        request = reservation_request(reservation, context.now, context.excluded)
        gang_spec = reservation.spec.gang
        result = gang(
            request,
            context.fleet,
            context.policy,
            size=reservation.spec.size,
            domain="" if gang_spec is None else gang_spec.domain,
            seed=context.seed,
        )
        if not result.members:
            return Pending(result.reason)
        return _placed(reservation, request, result.members, context)


def rebook_in_place(
    reservation: Reservation, placements: Sequence[CurrentPlacement], context: PlacerContext
) -> Placed | None:
    """Rebook the reservation on its current nodes. Return None if it is not booked or no longer fits there."""
    if not placements:
        return None
    request = reservation_request(reservation, context.now, context.excluded)
    members = keep_in_place(request, context.fleet, context.policy, placements)
    return _placed(reservation, request, members, context) if members else None


def _placed(reservation: Reservation, request: Request, members: Sequence[Place], context: PlacerContext) -> Placed:
    allocations = tuple(
        bookings.allocation(reservation, placed, number, context.fleet, context.now)
        for number, placed in enumerate(members)
    )
    return Placed(allocations, tuple(reserve(each, request, context.fleet) for each in allocations))


def reserve(member: Allocation, request: Request, fleet: FleetView, *, resumes: bool = False) -> Reserve:
    """The ledger does not know when maintenance ends, so a booking for afterwards has to pass the node's cordon."""
    node = fleet.node(member.node)
    return Reserve(member, request.labels, resumes or (node is not None and node.reopens_by(member.starts_at)))


class PoolLease:
    """Places a pool's pending reservations as a batch. A gang is all-or-nothing, so it is placed separately."""

    id = "pool-lease"

    def place(self, reservation: Reservation, context: PlacerContext) -> Outcome:
        if reservation.spec.gang is not None:
            return Inline().place(reservation, context)
        return self._batch(reservation, [queued for queued in context.backlog if queued.spec.gang is None], context)

    def _batch(self, reservation: Reservation, waiting: list[Reservation], context: PlacerContext) -> Outcome:
        """Place a batch of up to `max_batch` reservations, oldest first. The batch always includes this reservation."""
        others = [queued for queued in waiting if queued.uid != reservation.uid]
        position = next((index for index, queued in enumerate(waiting) if queued.uid == reservation.uid), len(others))
        position = min(position, context.scheduling.max_batch - 1)
        batch = [*others[:position], reservation, *others[position:]][: context.scheduling.max_batch]
        fleet = context.fleet.copy()
        own: Outcome = Pending("not planned yet")
        ledger_changes: list[LedgerChange] = []
        wake: list[Ref] = []
        for queued in batch:
            outcome = Inline().place(
                queued, PlacerContext(fleet, context.policy, context.now, context.seed, context.excluded)
            )
            if queued.uid == reservation.uid:
                own = outcome
            if isinstance(outcome, Placed):
                ledger_changes.extend(outcome.ledger_changes)
                for allocation in outcome.allocations:
                    fleet.put_claim(claim_of(allocation))
                if queued.uid != reservation.uid:
                    wake.append(queued.ref)
        if ledger_changes:  # there may be capacity left: enqueue the first reservation of the next batch
            wake += [queued.ref for queued in others if queued not in batch][:1]
        if isinstance(own, Placed):
            return Placed(own.allocations, tuple(ledger_changes), tuple(wake))
        return Pending(own.reason, tuple(ledger_changes), tuple(wake))


PLACERS: dict[str, Placer] = {placer.id: placer for placer in (Inline(), PoolLease())}
