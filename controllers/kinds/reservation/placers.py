"""The placers of reservations: `inline` plans one at a time, `pool-lease` plans all that wait in a pool."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from rmctl.controllers.fleet.changes import Reserve
from rmctl.controllers.fleet.view import claim_of
from rmctl.controllers.kinds.reservation import requests
from rmctl.controllers.placement_settings import PLAIN, Scheduling
from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement import Placed as Place
from rmctl.placement.gang import gang
from rmctl.placement.rebooking import CurrentPlacement, keep_in_place
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


@dataclass(frozen=True)
class PlacerContext:
    """Everything beside the reservation that a placer may use: it reads no clock and draws no random numbers.

    `line` are the waiting reservations of the pool, oldest first, without those that are paused.
    """

    fleet: FleetView
    policy: PoolPolicy
    now: float
    seed: int = 0
    excluded: Mapping[str, str] = field(default_factory=dict)
    line: Sequence[Reservation] = ()
    scheduling: Scheduling = PLAIN


@dataclass(frozen=True)
class Placed:
    """`allocations` are the reservation's own; `claims` also cover other reservations that were placed with it."""

    allocations: tuple[Allocation, ...]
    claims: tuple[Reserve, ...]
    wake: tuple[Ref, ...] = ()


@dataclass(frozen=True)
class Pending:
    """Nothing fits; `claims` are for other reservations that were placed in the same pass."""

    reason: str
    claims: tuple[Reserve, ...] = ()
    wake: tuple[Ref, ...] = ()


Outcome = Placed | Pending


class Placer(Protocol):
    """Chooses places for a reservation. The commit of the calling pass checks and stores the claims."""

    @property
    def id(self) -> str: ...
    def place(self, reservation: Reservation, context: PlacerContext) -> Outcome: ...


class Inline:
    id = "inline"

    def place(self, reservation: Reservation, context: PlacerContext) -> Outcome:
        request = requests.request_of(reservation, context.now, context.excluded)
        wanted = reservation.spec.gang
        answer = gang(
            request,
            context.fleet,
            context.policy,
            size=1 if wanted is None else wanted.size,
            domain="" if wanted is None else wanted.domain,
            seed=context.seed,
        )
        if not answer.members:
            return Pending(answer.reason)
        return _placed(reservation, request, answer.members, context)


def rebook_in_place(
    reservation: Reservation, placements: Sequence[CurrentPlacement], context: PlacerContext
) -> Placed | None:
    """Book the reservation again on its present nodes; None if it does not fit there, or has none."""
    if not placements:
        return None
    request = requests.request_of(reservation, context.now, context.excluded)
    members = keep_in_place(request, context.fleet, context.policy, placements)
    return _placed(reservation, request, members, context) if members else None


def _placed(reservation: Reservation, request: Request, members: Sequence[Place], context: PlacerContext) -> Placed:
    allocations = tuple(
        requests.allocation(reservation, placed, number, context.fleet, context.now)
        for number, placed in enumerate(members)
    )
    return Placed(allocations, tuple(Reserve(one, labels=request.labels) for one in allocations))


class PoolLease:
    """Plans the waiting reservations of a pool together. Gangs are placed inline, since they need one common answer."""

    id = "pool-lease"

    def place(self, reservation: Reservation, context: PlacerContext) -> Outcome:
        if reservation.spec.gang is not None:
            return Inline().place(reservation, context)
        return self._batch(reservation, [one for one in context.line if one.spec.gang is None], context)

    def _batch(self, reservation: Reservation, waiting: list[Reservation], context: PlacerContext) -> Outcome:
        """Plan at most `max_batch` reservations, oldest first and this one included, each on the capacity left."""
        others = [one for one in waiting if one.uid != reservation.uid]
        position = next((at for at, one in enumerate(waiting) if one.uid == reservation.uid), len(others))
        position = min(position, context.scheduling.max_batch - 1)
        batch = [*others[:position], reservation, *others[position:]][: context.scheduling.max_batch]
        fleet = context.fleet.copy()
        own: Outcome = Pending("not planned yet")
        claims: list[Reserve] = []
        wake: list[Ref] = []
        for one in batch:
            outcome = Inline().place(
                one, PlacerContext(fleet, context.policy, context.now, context.seed, context.excluded)
            )
            if one.uid == reservation.uid:
                own = outcome
            if isinstance(outcome, Placed):
                claims.extend(outcome.claims)
                for allocation in outcome.allocations:
                    fleet.put_claim(claim_of(allocation))
                if one.uid != reservation.uid:
                    wake.append(one.ref)
        if claims:  # there may be capacity left: wake the first reservation of the next batch
            wake += [one.ref for one in others if one not in batch][:1]
        if isinstance(own, Placed):
            return Placed(own.allocations, tuple(claims), tuple(wake))
        return Pending(own.reason, tuple(claims), tuple(wake))


PLACERS: dict[str, Placer] = {placer.id: placer for placer in (Inline(), PoolLease())}
