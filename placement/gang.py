"""Gang scheduling: places all members or none, as close together as possible."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.placement.amounts import Amounts
from rmctl.placement.claims import amounts_on, claim_for
from rmctl.placement.fleet import FleetView
from rmctl.placement.planner import Seed
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.request import Request
from rmctl.placement.result import Placed, Plan, Unschedulable
from rmctl.placement.search.search import place

FABRIC = "fabric.domain"


class Gang(NamedTuple):
    """The members' placements, in order. If any member does not fit, `members` is empty and `reason` says why."""

    members: tuple[Placed, ...]
    reason: str = ""
    domain: str | None = None
    """The value of the domain label that all the members' nodes share, or None if the gang is not in one domain."""
    plans: tuple[Plan, ...] = ()
    """The plan for each member, up to and including the first that does not fit."""


def gang(
    request: Request, fleet: FleetView, policy: PoolPolicy, *, size: int, domain: str = FABRIC, seed: Seed = None
) -> Gang:
    """Place `size` identical members, as `place_all` does."""
    requests = [member_request(request, number) for number in range(size)]
    return place_all(requests, fleet, policy, domain=domain, seed=seed)


def place_all(
    requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, *, domain: str = FABRIC, seed: Seed = None
) -> Gang:
    """Place every request on an existing node, or none of them. The fleet view is not modified.

    `domain` is the key of a node label that groups nearby nodes. The members are placed within a single such domain if
    possible, and otherwise across a small number of domains. A gang that holds a reservation goes where that is.
    """
    is_reserved = any(fleet.held_for(request.holders) for request in requests)
    candidates = []
    for value in () if is_reserved else _list_domains(requests[0], fleet, domain):
        confined = [replace(request, labels={**request.labels, domain: value}) for request in requests]
        if (candidate := _place_members(confined, fleet, policy, None, seed, rank_all=True)).members:
            candidates.append(candidate._replace(domain=value))
    if candidates:
        return min(candidates, key=lambda candidate: (_sort_key(candidate), candidate.domain))
    return _place_members(requests, fleet, policy, None if is_reserved else domain, seed, rank_all=False)


def _sort_key(group: Gang) -> tuple[int, ...]:
    """Sort key that orders gangs by the sum of their members' ranking keys, greatest first."""
    pairs = zip(group.members, group.plans, strict=True)
    keys = (entry.key for member, plan in pairs for entry in plan.ranked if entry.node == member.node)
    return tuple(-sum(level) for level in zip(*keys, strict=True))


def _list_domains(request: Request, fleet: FleetView, domain: str) -> list[str]:
    values = (node.label(domain) for node in fleet.pool(request.pool))
    return sorted({value for value in values if value is not None})


def _place_members(
    requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, domain: str | None, seed: Seed, *, rank_all: bool
) -> Gang:
    """Place members one at a time, each in the domain that already has the most members and still has capacity.

    Unless `rank_all` is set, only the first member's plan ranks any nodes.
    """
    scratch = fleet.copy()
    members: list[Placed] = []
    members_by_domain: dict[str, int] = {}
    plans: list[Plan] = []
    for number, member in enumerate(requests):
        preferred = sorted(members_by_domain, key=lambda value: (-members_by_domain[value], value))
        attempts: Iterable[Request] = (
            *(replace(member, labels={**member.labels, domain: value}) for value in preferred if domain),
            member,
        )
        for attempt in attempts:
            plan = place(
                attempt, scratch, policy, seed=seed, first=policy.ranking.top_n if rank_all or not plans else 0
            )
            result = plan.outcome
            if isinstance(result, Placed):
                break
        if not isinstance(result, Placed):
            reason = (
                result.reason if isinstance(result, Unschedulable) else f"tier {result.tier} has no suitable node yet"
            )
            return Gang((), describe_misfit(number, len(requests), reason), plans=(*plans, plan))
        plans.append(plan)
        members.append(result)
        if len(members) == len(requests):  # nothing is placed on top of the last member
            break
        book_member(scratch, member, result, number)
        node = scratch.node(result.node)
        value = None if node is None or domain is None else node.label(domain)
        if value is not None:
            members_by_domain[value] = members_by_domain.get(value, 0) + 1
    return Gang(tuple(members), plans=tuple(plans))


def describe_misfit(placed: int, size: int, reason: str) -> str:
    """Describe a gang of which only `placed` members fit."""
    return f"{placed} of {size} members fit; for the next member, {reason}" if placed else reason


def member_request(request: Request, number: int) -> Request:
    return replace(request, owner=f"{request.owner}#{number}")


def book_member(scratch: FleetView, request: Request, placed: Placed, number: int) -> None:
    """Claim a member's resources in the scratch view, so that later members cannot use them."""
    claim = claim_for(request, placed.node, f"gang/{number}", placed.devices, placed.inside)
    if request.takes_gpu_share:
        claim = claim._replace(amounts=amounts_on(request, scratch.node(placed.node)))
    if request.lease:
        node = scratch.node(placed.node)
        assert node is not None
        claim = claim._replace(amounts=Amounts(*node.over(request).free), exclusive=True)
    scratch.put_claim(claim)
