"""Gang scheduling: places all members or none, as close together as possible."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from rmctl.placement.claims import claim_for
from rmctl.placement.fleet import FleetView
from rmctl.placement.planner import Seed
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.request import Request
from rmctl.placement.result import Placed, Unschedulable
from rmctl.placement.search.search import place

FABRIC = "fabric.domain"


class Gang(NamedTuple):
    """The members' placements, in order. If any member does not fit, `members` is empty and `reason` says why."""

    members: tuple[Placed, ...]
    reason: str = ""
    domain: str | None = None
    """The value of the domain label that all the members' nodes share, or None if the gang is not in one domain."""


def gang(
    request: Request, fleet: FleetView, policy: PoolPolicy, *, size: int, domain: str = FABRIC, seed: Seed = None
) -> Gang:
    """Place all `size` members of a gang, or none of them. The fleet view is not modified.

    `domain` is the key of a node label that groups nearby nodes. The members are placed within a single such domain if
    possible, and otherwise across a small number of domains.
    """
    candidates = [
        candidate
        for value in _list_domains(request, fleet, domain)
        if (candidate := _place_in_domain(request, fleet, policy, size, domain, value, seed)) is not None
    ]
    if candidates:
        return min(candidates, key=lambda candidate: (_sort_key(candidate), candidate[0].domain))[0]
    return _place_anywhere(request, fleet, policy, size, domain, seed)


RankedGang = tuple[Gang, tuple[tuple[int, ...], ...]]
"""A gang placed in a single domain, with its members' ranking keys."""


def _sort_key(group: RankedGang) -> tuple[int, ...]:
    """Sort key that orders gangs by the sum of their members' ranking keys, greatest first."""
    return tuple(-sum(level) for level in zip(*group[1], strict=True))


def _list_domains(request: Request, fleet: FleetView, domain: str) -> list[str]:
    values = (node.label(domain) for node in fleet.pool(request.pool))
    return sorted({value for value in values if value is not None})


def _place_in_domain(
    request: Request, fleet: FleetView, policy: PoolPolicy, size: int, domain: str, value: str, seed: Seed
) -> RankedGang | None:
    domain_request = replace(request, labels={**request.labels, domain: value})
    scratch = fleet.copy()
    members, keys = [], []
    for number in range(size):
        result = place(member_request(domain_request, number), scratch, policy, seed=seed, first=policy.ranking.top_n)
        if not isinstance(result.answer, Placed):
            return None
        members.append(result.answer)
        keys.append(next(entry.key for entry in result.ranked if entry.node == result.answer.node))
        book_member(scratch, domain_request, result.answer, number)
    return Gang(tuple(members), domain=value), tuple(keys)


def _place_anywhere(request: Request, fleet: FleetView, policy: PoolPolicy, size: int, domain: str, seed: Seed) -> Gang:
    """Place members one at a time, each in the domain that already has the most members and still has capacity."""
    scratch = fleet.copy()
    members: list[Placed] = []
    members_by_domain: dict[str, int] = {}
    for number in range(size):
        member = member_request(request, number)
        preferred = sorted(members_by_domain, key=lambda value: (-members_by_domain[value], value))
        attempts: Iterable[Request] = (
            *(replace(member, labels={**member.labels, domain: value}) for value in preferred),
            member,
        )
        for attempt in attempts:
            result = place(attempt, scratch, policy, seed=seed).answer
            if isinstance(result, Placed):
                break
        if not isinstance(result, Placed):
            reason = (
                result.reason if isinstance(result, Unschedulable) else f"tier {result.tier} has no suitable node yet"
            )
            prefix = f"{number} of {size} members fit; for the next member, " if number else ""
            return Gang((), prefix + reason)
        members.append(result)
        book_member(scratch, member, result, number)
        node = scratch.node(result.node)
        value = None if node is None else node.label(domain)
        if value is not None:
            members_by_domain[value] = members_by_domain.get(value, 0) + 1
    return Gang(tuple(members))


def member_request(request: Request, number: int) -> Request:
    return replace(request, owner=f"{request.owner}#{number}")


def book_member(scratch: FleetView, request: Request, placed: Placed, number: int) -> None:
    """Claim a member's resources in the scratch view, so that later members cannot use them."""
    claim = claim_for(member_request(request, number), placed.node, f"gang/{number}", placed.devices)
    if request.lease:
        node = scratch.node(placed.node)
        assert node is not None
        claim = claim._replace(amounts=node.over(request).free, exclusive=True)
    scratch.put_claim(claim)
