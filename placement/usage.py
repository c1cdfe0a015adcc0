"""What each project is charged for in a pool, for project limits, fair share and usage history."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from rmctl.placement.amounts import Amounts
from rmctl.placement.devices.topology import WHOLE
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.request import Request, project_of
from rmctl.resources.intervals import Hold, effective_end, held_at
from rmctl.resources.kinds.pool_queue import GPU, MEMORY, VCPU

Demand = Counter[str]
"""Amounts in thousandths, keyed by resource as in a project's limits: vcpu, memoryMiB, a device class, and so on."""
Exempt = Callable[[str], bool]
SHARED_RESOURCES = (GPU, VCPU, MEMORY)
"""The resources that determine a project's share."""


class _Group(NamedTuple):
    """Claims that are charged together."""

    claims: tuple[Claim, ...]
    node: NodeView
    charge: Demand


class PoolUsage:
    """Totals a pool's claims by project. `members` is the fleet view's live table of the pool's nodes, not a copy.

    Node services and nominations do not count. Changed nodes are recounted on the next read.
    """

    def __init__(self, members: Mapping[str, NodeView]) -> None:
        self._members = members
        self._stale = set(members)
        self._counted: dict[str, NodeView] = {}
        self._capacity = Demand()
        self._totals: defaultdict[str, Demand] = defaultdict(Demand)
        """The sum of `_jobs`, by project."""
        self._jobs: defaultdict[str, dict[str, _Group]] = defaultdict(dict)
        """The claims of jobs outside reservations, by project and `group_of`."""
        self._reserved: defaultdict[str, dict[str, list[tuple[Claim, Demand]]]] = defaultdict(dict)
        """The claims of reservations and of the jobs inside them, with their charges, by project and `group_of`."""

    def touch(self, name: str) -> None:
        self._stale.add(name)

    def projects(self) -> set[str]:
        """Return the projects that have claims."""
        self._refresh()
        return {project for claims in (self._jobs, self._reserved) for project in claims if claims[project]}

    def holds(
        self,
        project: str,
        resource: str,
        now: float,
        *,
        start: float | None = None,
        until: float | None = None,
        exempt: Exempt | None = None,
    ) -> list[Hold]:
        """Return what the project holds of a resource over time, from `start` or from now on.

        Jobs that are expected to end before a future `start` are left out, as are `exempt` owners outside reservations.
        All other jobs count indefinitely. Bookings that begin after `until` are left out as well.
        """
        self._refresh()
        total = self._totals[project][resource]
        horizon = start if start is not None and start > now else None

        def stays(claim: Claim) -> bool:
            has_ended = horizon is not None and claim.end is not None and claim.end <= horizon
            return not (has_ended or (exempt and exempt(claim.owner)))

        for claims, node, charge in self._jobs[project].values() if horizon or exempt else ():
            if len(staying := list(filter(stays, claims))) < len(claims):
                total -= charge[resource] - (charge_of(staying, node)[resource] if staying else 0)
        holds = [Hold(total)]
        for claim, demand in chain.from_iterable(self._reserved[project].values()):
            if until is not None and claim.start is not None and claim.start > until:
                continue
            if claim.borrowed and exempt and exempt(claim.owner):
                continue
            end = effective_end(claim.end, now) if claim.inside else claim.end
            holds.append(Hold(demand[resource], claim.start, end, claim.reservation, claim.inside))
        return holds

    def job_ends(self, project: str) -> list[float]:
        """Return the expected end times of the project's jobs outside reservations, earliest first."""
        self._refresh()
        claims = (claim for group in self._jobs[project].values() for claim in group.claims)
        return sorted({claim.end for claim in claims if claim.end is not None})

    def used(self, project: str, resource: str, now: float, exempt: Exempt | None = None) -> int:
        """Return the amount in use now. A job inside a reservation counts once."""
        return held_at(self.holds(project, resource, now, until=now, exempt=exempt), now)

    def share(
        self,
        project: str,
        weight: int,
        now: float,
        added: Demand | None = None,
        past: Mapping[str, float] | None = None,
    ) -> float:
        """Return the project's largest fraction of any shared resource, including `added`, divided by its weight.

        `past` is what it has held on average. If given, it counts as much as what the project holds now.
        """
        self._refresh()

        def fraction(resource: str) -> float:
            held = self.used(project, resource, now) + (added[resource] if added else 0)
            mean = held if past is None else (held + past.get(resource, 0.0)) / 2
            return mean / (self._capacity[resource] * weight)

        return max((fraction(resource) for resource in SHARED_RESOURCES if self._capacity[resource]), default=0.0)

    def _refresh(self) -> None:
        while self._stale:
            name = self._stale.pop()
            before, after = self._counted.pop(name, None), self._members.get(name)
            if before is not None and after is not None and before.stamp is after.stamp:
                self._remove((old for key, old in before.claims.items() if after.claims.get(key) is not old), before)
                self._add((claim for key, claim in after.claims.items() if before.claims.get(key) is not claim), after)
            else:
                self._replace_node(before, after)
            if after is not None:
                self._counted[name] = after

    def _replace_node(self, before: NodeView | None, after: NodeView | None) -> None:
        if before is not None:
            self._capacity.subtract(_capacity_of(before))
            self._remove(before.claims.values(), before)
        if after is not None:
            self._capacity.update(_capacity_of(after))
            self._add(after.claims.values(), after)

    def _add(self, claims: Iterable[Claim], node: NodeView) -> None:
        for claim in filter(_counts, claims):
            project, key = project_of(claim.owner), group_of(claim)
            if claim.reservation is None:
                group = self._take_group(project, key)
                self._put_group(project, key, (claim,) if group is None else (*group.claims, claim), node)
            else:
                others = [other for other, _ in self._reserved[project].get(key, ())]
                self._reserved[project][key] = _charge_each([*others, claim], node)

    def _remove(self, claims: Iterable[Claim], node: NodeView) -> None:
        for claim in filter(_counts, claims):
            project, key = project_of(claim.owner), group_of(claim)
            if claim.reservation is not None:
                charged = self._reserved[project].pop(key)
                if left := [other for other, _ in charged if other.allocation != claim.allocation]:
                    self._reserved[project][key] = _charge_each(left, node)
            elif (group := self._take_group(project, key)) is not None:
                others = tuple(other for other in group.claims if other.allocation != claim.allocation)
                self._put_group(project, key, others, group.node)

    def _take_group(self, project: str, key: str) -> _Group | None:
        group = self._jobs[project].pop(key, None)
        if group is not None:
            self._totals[project].subtract(group.charge)
        return group

    def _put_group(self, project: str, key: str, claims: tuple[Claim, ...], node: NodeView) -> None:
        if claims:
            group = self._jobs[project][key] = _Group(claims, node, charge_of(claims, node))
            self._totals[project].update(group.charge)


def _counts(claim: Claim) -> bool:
    return not (claim.service or claim.nominated)


def _charge_each(claims: Iterable[Claim], node: NodeView) -> list[tuple[Claim, Demand]]:
    """Split a group's charge. A shared device is charged to the claim that lasts longest."""
    charges, paid = [], set[str]()
    for claim in sorted(claims, key=lambda claim: math.inf if claim.end is None else claim.end, reverse=True):
        unpaid = tuple((device, units) for device, units in claim.devices if device not in paid)
        charges.append((claim, charge_of([claim._replace(devices=unpaid)], node)))
        paid.update(dict(unpaid))
    return charges


def group_of(claim: Claim) -> str:
    """Return a key that is equal for those of a project's claims whose charges may overlap.

    It includes the node, because an allocation that has moved may be added to one node before it leaves the other.
    """
    if claim.personal and (claim.exclusive or claim.devices):
        if claim.reservation is None:
            return overlap_group(claim.node)
        if claim.inside and not (claim.borrowed or claim.exclusive):
            return f"{claim.reservation}@{claim.node}"
    return f"{claim.allocation}@{claim.node}"


def overlap_group(node: str) -> str:
    return f"@{node}"


def charge_of(claims: Sequence[Claim], node: NodeView | None) -> Demand:
    """Return what a project is charged for these claims of its own on one node.

    A personal claim costs what it keeps from others. Nothing confines a job to its share of a device, so each device
    counts as a whole, but only once. A pinned core counts as a vCPU, and an exclusive claim as its whole node.
    """
    charge, devices, has_node = Demand(), dict[str, int](), False
    for claim in claims:
        if not claim.personal:
            charge.update(demand_of_claim(claim, node))
        elif claim.exclusive and node is not None:
            has_node = True
        else:
            charge.update(_demand_of_amounts(claim.amounts))
            charge[VCPU] += max(0, claim.amounts.cores * 1000 - claim.amounts.capacity_milli)
            devices.update((device, WHOLE) for device, _ in claim.devices)
    if has_node and node is not None:
        return _capacity_of(node)
    charge.update(_demand_of_devices(tuple(devices.items()), node))
    return charge


def added_charge(claims: Sequence[Claim], node: NodeView | None, exempt: Exempt | None = None) -> Demand:
    """Return by how much a project's new claims on one node raise its charge. `exempt` owners pay for nothing."""
    groups, project = set(map(group_of, claims)), project_of(claims[0].owner)
    on_node = node.claims.values() if node is not None and claims[0].personal else ()
    held = [claim for claim in on_node if group_of(claim) in groups and project_of(claim.owner) == project]
    held = [claim for claim in held if not (exempt and exempt(claim.owner))]
    return charge_of([*held, *claims], node) - charge_of(held, node)


def demand_of(requests: Iterable[Request]) -> Demand:
    """Return the total that the requests need for themselves, without their co-located groups."""
    demand = Demand()
    for request in requests:
        demand.update(_demand_of_amounts(request.amounts))
        for ask in request.devices:
            demand[ask.kind] += ask.count * ask.units
    return +demand


def demand_of_claim(claim: Claim, node: NodeView | None) -> Demand:
    """Return what the claim holds. A device that its node no longer reports does not count."""
    demand = _demand_of_amounts(claim.amounts)
    if claim.devices:
        demand.update(_demand_of_devices(claim.devices, node))
    return demand


def _demand_of_devices(devices: Sequence[tuple[str, int]], node: NodeView | None) -> Demand:
    demand = Demand()
    if devices and node is not None and node.board is not None:
        kinds = dict(zip(node.board.ids, node.board.layout.kinds, strict=True))
        for device, units in devices:
            if device in kinds:
                demand[kinds[device]] += units
    return demand


def _capacity_of(node: NodeView) -> Demand:
    capacity = _demand_of_amounts(node.capacity)
    if node.board is not None:
        capacity.update({kind: node.board.layout.count(kind) * WHOLE for kind in node.board.layout.by_kind})
    return capacity


def _demand_of_amounts(amounts: Amounts) -> Demand:
    counted = {name: amount * 1000 for name, amount in amounts.counted}
    return Demand({VCPU: amounts.capacity_milli, MEMORY: amounts.memory_mib * 1000, **counted})
