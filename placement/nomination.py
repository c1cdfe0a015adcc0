"""Finds where and when requests that do not fit now will fit, once running jobs have ended.

Each function takes one request per member of a gang, or a single request, and leaves the fleet view unchanged.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import accumulate
from operator import itemgetter
from typing import NamedTuple

from rmctl.placement.claims import amounts_on, claim_for
from rmctl.placement.filters import may_host_with_devices
from rmctl.placement.fleet import FleetView
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.request import Request
from rmctl.placement.result import Outcome, Placed, Unschedulable
from rmctl.placement.search.search import place
from rmctl.placement.usage import Demand, demand_of, demand_of_claim
from rmctl.resources.instants import next_after
from rmctl.resources.ports import find_conflict

Finder = Callable[[Request, FleetView, PoolPolicy], Outcome]
NO_NODE = Unschedulable("no node would fit")


class StartForecast(NamedTuple):
    """The claims that the requests would make. `start` is None if they have to wait for a job that has no end."""

    start: float | None
    claims: tuple[Claim, ...]
    victims: Mapping[str, str] | None = None
    """The allocations to preempt, each with the name to show for its job."""


def fits_when_empty(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> bool:
    """Return True if the requests would fit if the pool ran only the jobs that they must join or avoid."""
    related = frozenset[str]().union(*(request.together | request.separate for request in requests))
    nodes = filter(None, map(fleet.node, {name for owner in related for name in fleet.nodes_of(owner)}))
    staying = [claim for node in nodes for claim in node.claims.values() if claim.owner in related]
    with fleet.emptied().with_claims(staying) as empty:
        return _claim_all(requests, empty, policy, _place_now) is not None


def may_fit_unschedulable_node(request: Request, fleet: FleetView) -> bool:
    """Return True if a node that is not accepting jobs might host the request once it is schedulable and empty."""
    nodes = (node for node in fleet.pool(request.pool) if node.no_schedule or node.drain_at)
    return any(
        may_host_with_devices(request, replace(node, no_schedule=(), drain_at=None, claims={})) for node in nodes
    )


def forecast(
    requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, current: Sequence[str] = ()
) -> StartForecast | None:
    """Return the capacity to hold for the requests, or None if reservations and nominations leave none.

    `current` names the node that is already held for each request. These nodes are retained, unless the requests no
    longer fit there, or have no known start there but have one elsewhere.
    """
    policy = replace(policy, provisioning=False)
    groups = [with_its_group(request) for request in requests]
    pinned = [replace(request, pin=request.pin or node) for request, node in zip(groups, current, strict=False)]
    searches = [pinned, groups] if len(pinned) == len(groups) else [groups]
    results = (find(search, fleet, policy) for find in (_at_earliest_end, _after_fewest_jobs) for search in searches)
    return next(filter(None, results), None)


def forecast_within_window(
    requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, current: Sequence[str] = ()
) -> tuple[Claim, ...]:
    """Return the capacity to hold for a window that cannot be postponed, or nothing if other bookings leave none.

    Prefer the nodes that are known to become free before the window ends, and then those in `current`. Most jobs end
    well before their time limit, so a node is worth holding even if it is not.
    """
    for nodes in (_first_free_within_window(requests, fleet, policy), current):
        if len(nodes) == len(requests):
            pinned = [replace(request, pin=node) for request, node in zip(requests, nodes, strict=True)]
            if claims := _claim_all(pinned, fleet, policy, _place_after_fewest_jobs):
                return claims
    return _claim_all(requests, fleet, policy, _place_after_fewest_jobs) or ()


def _first_free_within_window(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> list[str]:
    first = requests[0]
    nodes = {node.name: node for node in fleet.pool(first.pool)}
    ends = {(job.end, name) for name, node in nodes.items() for job in _unrelated_jobs(first, node) if job.end}
    for end, name in sorted(ends):
        if (first.start or 0.0) < end < (first.end or math.inf):
            rest = [replace(request, start=end, at_once=False) for request in requests]
            if may_host_with_devices(rest[0], nodes[name]) and (claims := _claim_all(rest, fleet, policy, _place_now)):
                return [claim.node for claim in claims]
    return []


def next_free_start(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> float | None:
    """Return the first later start at which a window of the same length is free."""
    opening = _at_earliest_end(requests, fleet, policy)
    return None if opening is None else next_after(requests[0].start or 0.0, [opening.start])


def jobs_in_the_way(request: Request, node: NodeView) -> list[Claim]:
    """Return the claims of the node's jobs that will free capacity by ending, the most useful first."""
    kinds = {ask.kind for ask in request.devices}

    def usefulness(claim: Claim) -> tuple[bool, int, bool, int, str]:
        held = demand_of_claim(claim, node)
        blocks = claim.exclusive or find_conflict(request.ports, claim.ports)
        devices = sum(held[kind] for kind in kinds)
        return not blocks, -devices, claim.end is None, -claim.amounts.capacity_milli, claim.allocation

    return sorted(_unrelated_jobs(request, node), key=usefulness)


def _unrelated_jobs(request: Request, node: NodeView) -> Iterator[Claim]:
    """Yield the claims of jobs outside reservations, other than the siblings that the request must join or avoid."""
    related = request.together | request.separate
    jobs = (claim for claim in node.claims.values() if not (claim.service or claim.nominated or claim.reservation))
    return (claim for claim in jobs if claim.owner not in related)


def with_its_group(request: Request) -> Request:
    """Return a request for unreserved capacity that claims everything that the job's co-located group needs."""
    return replace(
        request,
        amounts=request.asked,
        ports=request.asked_ports,
        devices=request.devices + request.group_devices,
        group_devices=(),
        holders=frozenset(),
        returns_by=None,
    )


def _at_earliest_end(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> StartForecast | None:
    nodes = {node.name: node for request in requests for node in _candidates(request, fleet)}
    ends = {(claim.end, name) for name, node in nodes.items() for claim in node.claims.values() if claim.end}
    ends |= {(node.drain_until, name) for name, node in nodes.items() if node.drain_until}
    for end, name in sorted(ends):
        if may_host_with_devices(replace(_starting_at(requests[0], end), pin=None), nodes[name]):
            later = [_starting_at(request, end) for request in requests]
            if claims := _claim_all(later, fleet, policy, _place_now):
                return StartForecast(end, claims)
    return None


def _starting_at(request: Request, start: float) -> Request:
    """Postpone the request's time window. Jobs that have run past their end are assumed to stop at any moment."""
    assert request.start is not None
    start = max(start, request.start)
    end = None if request.end is None else request.end - request.start + start
    return replace(request, start=start, end=end, at_once=False)


def _after_fewest_jobs(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> StartForecast | None:
    claims = _claim_all(requests, fleet, policy, _place_after_fewest_jobs)
    return StartForecast(None, claims) if claims else None


def _place_after_fewest_jobs(request: Request, fleet: FleetView, policy: PoolPolicy) -> Outcome:
    """Choose the node with the fewest jobs to wait for, and on it the devices that are free or become free first."""
    for node in _by_fewest_waits(request, _candidates(request, fleet)):
        jobs = [claim.allocation for claim in jobs_in_the_way(request, node)]
        if not may_host_with_devices(request, without_claims(node, jobs)):
            continue
        for count in range(len(jobs) + 1):
            if may_host_with_devices(request, without_claims(node, jobs[:count])):
                with fleet.without(jobs[:count]):
                    outcome = _place_now(replace(request, pin=node.name), fleet, policy)
                if isinstance(outcome, Placed):
                    return outcome
    return NO_NODE


def _by_fewest_waits(request: Request, nodes: Sequence[NodeView]) -> Iterator[NodeView]:
    """Yield the nodes in order. A single job to wait for cannot be beaten, so small requests rarely scan the pool."""
    remaining = []
    for node in nodes:
        if (waits := _estimate_waits(request, node)) <= 1:
            yield node
        else:
            remaining.append((waits, node))
    yield from (node for _, node in sorted(remaining, key=itemgetter(0)))


def _estimate_waits(request: Request, node: NodeView) -> int:
    """Return how many of the node's jobs must end at least, judging by amounts alone."""
    jobs = [demand_of_claim(claim, node) for claim in _unrelated_jobs(request, node)]
    if request.exclusive:
        return len(jobs)
    free = demand_of_claim(Claim("", node.name, "", node.free, devices=_free_devices(node)), node)
    missing: Demand = demand_of([request])
    missing.subtract(free)
    waits = [0]
    for resource, amount in (+missing).items():
        freed = accumulate(sorted((job[resource] for job in jobs), reverse=True))
        waits.append(1 + sum(total < amount for total in freed))
    return max(waits)


def _free_devices(node: NodeView) -> tuple[tuple[str, int], ...]:
    ids = () if node.board is None else node.board.ids
    return tuple((device, units) for device, units in zip(ids, node.free_units, strict=True) if units > 0)


def without_claims(node: NodeView, allocations: Collection[str]) -> NodeView:
    return node.with_claims({key: claim for key, claim in node.claims.items() if key not in allocations})


def _candidates(request: Request, fleet: FleetView) -> Sequence[NodeView]:
    if request.pin is None:
        return fleet.pool(request.pool)
    node = fleet.node(request.pin)
    return () if node is None else (node,)


def _place_now(request: Request, fleet: FleetView, policy: PoolPolicy) -> Outcome:
    return place(request, fleet, policy).outcome


def _claim_all(
    requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, find: Finder
) -> tuple[Claim, ...] | None:
    """Return the claims on existing nodes that the requests would make in turn, or None if any is unschedulable."""
    claims = []
    with ExitStack() as stack:
        for number, request in enumerate(requests):
            outcome = find(request, fleet, policy)
            if isinstance(outcome, Unschedulable):
                return None
            if isinstance(outcome, Placed):
                claim = claim_for(request, outcome.node, f"forecast/{number}", outcome.devices)
                if request.takes_gpu_share:
                    claim = claim._replace(amounts=amounts_on(request, fleet.node(outcome.node)))
                claims.append(claim._replace(nominated=True))
                if number + 1 < len(requests):
                    stack.enter_context(fleet.with_claims(claims[-1:]))
    return tuple(claims)
