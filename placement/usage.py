"""What each project holds in a pool, for project limits and fair share."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping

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
        self._jobs: defaultdict[str, dict[str, tuple[Claim, Demand]]] = defaultdict(dict)
        """The claims of jobs outside reservations, by project and allocation."""
        self._reserved: defaultdict[str, dict[str, tuple[Claim, Demand]]] = defaultdict(dict)
        """The claims of reservations and of the jobs inside them, by project and allocation."""

    def touch(self, name: str) -> None:
        self._stale.add(name)

    def projects(self) -> set[str]:
        """Return the projects that have claims."""
        self._refresh()
        return {project for claims in (self._jobs, self._reserved) for project in claims if claims[project]}

    def holds(
        self, project: str, resource: str, now: float, *, start: float | None = None, exempt: Exempt | None = None
    ) -> list[Hold]:
        """Return what the project holds of a resource over time, from `start` or from now on.

        Jobs that are expected to end before a future `start` are left out, as are `exempt` owners outside reservations.
        All other jobs count indefinitely.
        """
        self._refresh()
        total = self._totals[project][resource]
        horizon = start if start is not None and start > now else None
        for claim, demand in self._jobs[project].values() if horizon or exempt else ():
            if (horizon and claim.end is not None and claim.end <= horizon) or (exempt and exempt(claim.owner)):
                total -= demand[resource]
        holds = [Hold(total)]
        for claim, demand in self._reserved[project].values():
            end = effective_end(claim.end, now) if claim.inside else claim.end
            holds.append(Hold(demand[resource], claim.start, end, claim.reservation, claim.inside))
        return holds

    def job_ends(self, project: str) -> list[float]:
        """Return the expected end times of the project's jobs outside reservations, earliest first."""
        self._refresh()
        return sorted({claim.end for claim, _demand in self._jobs[project].values() if claim.end is not None})

    def used(self, project: str, resource: str, now: float, exempt: Exempt | None = None) -> int:
        """Return the amount in use now. A job inside a reservation counts once."""
        return held_at(self.holds(project, resource, now, exempt=exempt), now)

    def share(self, project: str, weight: int, now: float, added: Demand | None = None) -> float:
        """Return the project's largest fraction of any shared resource, including `added`, divided by its weight."""
        self._refresh()
        extra = added or Demand()
        return max(
            (
                (self.used(project, resource, now) + extra[resource]) / (self._capacity[resource] * weight)
                for resource in SHARED_RESOURCES
                if self._capacity[resource]
            ),
            default=0.0,
        )

    def _refresh(self) -> None:
        while self._stale:
            name = self._stale.pop()
            before, after = self._counted.pop(name, None), self._members.get(name)
            if before is not None and after is not None and before.stamp is after.stamp:
                self._remove(claim for key, claim in before.claims.items() if after.claims.get(key) is not claim)
                self._add((claim for key, claim in after.claims.items() if before.claims.get(key) is not claim), after)
            else:
                self._replace_node(before, after)
            if after is not None:
                self._counted[name] = after

    def _replace_node(self, before: NodeView | None, after: NodeView | None) -> None:
        if before is not None:
            self._capacity.subtract(_capacity_of(before))
            self._remove(before.claims.values())
        if after is not None:
            self._capacity.update(_capacity_of(after))
            self._add(after.claims.values(), after)

    def _add(self, claims: Iterable[Claim], node: NodeView) -> None:
        for claim in filter(_counts, claims):
            project, demand = project_of(claim.owner), demand_of_claim(claim, node)
            if claim.reservation is None:
                self._jobs[project][_key(claim)] = claim, demand
                self._totals[project].update(demand)
            else:
                self._reserved[project][_key(claim)] = claim, demand

    def _remove(self, claims: Iterable[Claim]) -> None:
        for claim in filter(_counts, claims):
            project = project_of(claim.owner)
            if claim.reservation is None:
                self._totals[project].subtract(self._jobs[project].pop(_key(claim))[1])
            else:
                del self._reserved[project][_key(claim)]


def _counts(claim: Claim) -> bool:
    return not (claim.service or claim.nominated)


def _key(claim: Claim) -> str:
    """Include the node, because an allocation that has moved may be added to one node before it leaves the other."""
    return f"{claim.allocation}@{claim.node}"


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
    if claim.devices and node is not None and node.board is not None:
        kinds = dict(zip(node.board.ids, node.board.layout.kinds, strict=True))
        for device, units in claim.devices:
            if device in kinds:
                demand[kinds[device]] += units
    return demand


def _capacity_of(node: NodeView) -> Demand:
    capacity = _demand_of_amounts(node.capacity)
    capacity[GPU] = 0 if node.board is None else node.board.layout.count(GPU) * WHOLE
    return capacity


def _demand_of_amounts(amounts: Amounts) -> Demand:
    counted = {name: amount * 1000 for name, amount in amounts.counted}
    return Demand({VCPU: amounts.capacity_milli, MEMORY: amounts.memory_mib * 1000, **counted})
