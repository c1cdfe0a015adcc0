"""Keeps an existing booking on its nodes, or finds the reservations to preempt for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from rmctl.placement.claims import granted_devices, leased_devices
from rmctl.placement.context import context_of
from rmctl.placement.criteria import violations
from rmctl.placement.filters import first_rejection
from rmctl.placement.fleet import FleetView
from rmctl.placement.gang import book_member, member_request
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.request import Request
from rmctl.placement.result import Placed


class CurrentPlacement(NamedTuple):
    """The node and devices that one member of a reservation currently holds. Devices in use are listed first."""

    node: str
    devices: tuple[str, ...] = ()
    in_use: int = 0
    """How many entries at the start of `devices` are in use by jobs, and should therefore stay in the booking."""


def keep_in_place(
    request: Request, fleet: FleetView, policy: PoolPolicy, current: Sequence[CurrentPlacement]
) -> tuple[Placed, ...]:
    """Place each member on its current node. Returns an empty tuple if any member no longer fits."""
    if len(current) == 1:
        placed = _keep_member(request, current[0], fleet, policy)
        return () if placed is None else (placed,)
    scratch = fleet.copy()
    members: list[Placed] = []
    for number, placement in enumerate(current):
        placed = _keep_member(member_request(request, number), placement, scratch, policy)
        if placed is None:
            return ()
        members.append(placed)
        book_member(scratch, member_request(request, number), placed, number)
    return tuple(members)


def _keep_member(request: Request, placement: CurrentPlacement, fleet: FleetView, policy: PoolPolicy) -> Placed | None:
    node = fleet.node(placement.node)
    tier = next((tier for tier in policy.tiers if node is not None and tier.name == node.tier), None)
    if node is None or tier is None or node.pool != request.pool:
        return None
    context = context_of(request, fleet, tier, policy.plugins)
    for view in _views_with_devices(request, node, placement):
        if first_rejection(request, view, context) is None:
            violated = violations(request, node)
            if request.lease:
                return Placed(node.name, tier.name, violated, leased_devices(node))
            devices = granted_devices(request, view, binpack=tier.packing == "binpack", plugins=context.plugins)
            return Placed(node.name, tier.name, violated, devices)
    return None


def _views_with_devices(request: Request, node: NodeView, placement: CurrentPlacement) -> Iterator[NodeView]:
    """Yield views of the node in which more and more devices are available, ending with the unrestricted node.

    The first view offers only the devices that are in use, and later views add the member's other current devices.
    Taking the first view that fits therefore changes the booking as little as possible.
    """
    if request.want is not None and node.board is not None and not request.lease:
        view = node.over(request)
        for count in range(max(placement.in_use, 1), len(placement.devices) + 1):
            allowed = frozenset(placement.devices[:count])
            ids = node.board.ids
            free = tuple(units if name in allowed else 0 for name, units in zip(ids, view.free_units, strict=True))
            yield view.like(free_units=free)
    yield node


class Preemption(NamedTuple):
    """The reservations to preempt for a request, and the jobs that may still be stopping where it will run."""

    victims: tuple[str, ...]
    leaving: tuple[str, ...]
    """The allocation ids of the stopping jobs."""
    fleet: FleetView
    """A copy of the fleet without the victims and the stopping jobs, in which the request fits."""


def preempt(
    fits: Callable[[FleetView], bool],
    fleet: FleetView,
    preemptible: Mapping[str, Sequence[str]],
    leaving: Sequence[str],
    at: float,
) -> Preemption | None:
    """Find a minimal set of reservations to preempt. Returns None if even preempting all of them is not enough.

    `fits` reports whether the request fits in a given fleet, and `at` is the request's start time. `preemptible` maps
    each reservation to its allocation ids, including those of its jobs. Reservations listed earlier are spared in
    preference to later ones. `leaving` lists the allocation ids of jobs whose reservation has already ended.
    """
    scratch = fleet.copy()
    claims = {
        name: [claim for allocation in allocations if (claim := fleet.claim(allocation))]
        for name, allocations in preemptible.items()
    }
    stopping = [claim for allocation in leaving if (claim := fleet.claim(allocation))]
    for claim in chain(stopping, *claims.values()):
        scratch.drop_claim(claim.allocation)
    if not fits(scratch):
        return None
    victims = _find_conflicting(fits, scratch, [(name, held) for name, held in claims.items() if held])
    stopping += [claim._replace(end=at) for name in victims for claim in claims[name] if claim.inside]
    blocking = _find_conflicting(fits, scratch, [(claim.allocation, [claim]) for claim in stopping])
    return Preemption(tuple(victims), tuple(blocking), scratch)


def _find_conflicting(
    fits: Callable[[FleetView], bool], scratch: FleetView, groups: Sequence[tuple[str, Sequence[Claim]]]
) -> list[str]:
    """Return the names of the groups of claims that must stay removed for the request to fit.

    On entry, none of the claims are in `scratch`. Each group is added back, in order, unless the request would then no
    longer fit. Most groups do not conflict, so they are added in bulk, and bisected only if the request stops fitting.
    """
    for claim in chain.from_iterable(claims for _, claims in groups):
        scratch.put_claim(claim)
    if fits(scratch):
        return []
    for claim in chain.from_iterable(claims for _, claims in groups):
        scratch.drop_claim(claim.allocation)
    if len(groups) == 1:
        return [groups[0][0]]
    middle = len(groups) // 2
    return _find_conflicting(fits, scratch, groups[:middle]) + _find_conflicting(fits, scratch, groups[middle:])
