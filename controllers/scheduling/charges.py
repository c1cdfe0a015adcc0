"""Predicts what a job will add to its project's charge, and keeps it off nodes that would exceed the project's limits.

In a personal project, the charge depends on the placement: see `placement.usage.charge_of`. A prediction steers the
placer and explains a wait. What holds the limit is the check of the actual placement.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache

from rmctl.controllers.scheduling.conversions import node_of
from rmctl.controllers.scheduling.placement_requests import amounts_of, asks_of
from rmctl.controllers.scheduling.provisioner import Assignment
from rmctl.placement import WHOLE, Claim, FleetView, NodeView, Request, claim_for
from rmctl.placement.filters import may_host_with_devices
from rmctl.placement.request import project_of
from rmctl.placement.usage import Demand, Exempt, added_charge, charge_of, demand_of
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.quantities import milli

FORMER_CHARGE = "rmctl/former-charge"
"""Marks a personal job that was admitted when only its requests counted. The value is its `requests_digest`."""
NODE_TOO_LARGE = "the job is exclusive, and this whole node would exceed its project's limit"
NO_SHARED_DEVICE = "another device would exceed the project's limit"


def is_charged_whole(job: Job) -> bool:
    return job.spec.owner is not None and not _has_former_charge(job)


def _has_former_charge(job: Job) -> bool:
    return FORMER_CHARGE in job.annotations and job.annotations[FORMER_CHARGE] == requests_digest(job.spec)


def requests_digest(spec: JobSpec) -> str:
    """Digest what decides how much a job holds. It is stored, so it must not change from one release to the next."""
    amounts, devices = amounts_of(spec), [[ask.kind, ask.count, ask.units] for ask in asks_of(spec)]
    array = spec.tasks and [spec.tasks.size, spec.count]
    return fingerprint([spec.pool, spec.exclusive, amounts.capacity_milli, amounts.cores, devices, array])


@dataclass(frozen=True)
class Charges:
    """The charges of one job or gang, given what its project holds in `fleet`."""

    fleet: FleetView
    is_whole: bool
    limits: Mapping[str, float]
    exempt: Exempt | None
    exceeds: Callable[[Request, Demand], bool]

    def of_claims(self, claims: Iterable[Claim], launched: Iterable[NodeView] = ()) -> Demand:
        """Return what these claims would add. `fleet` must not contain them."""
        planned, by_node = {node.name: node for node in launched}, defaultdict[str, list[Claim]](list)
        for claim in claims:
            by_node[claim.node].append(claim)
        nodes = {name: planned.get(name) or self.fleet.node(name) for name in by_node}
        return sum((added_charge(by_node[name], node, self.exempt) for name, node in nodes.items()), Demand())

    def of_placement(self, assignments: Sequence[Assignment]) -> Demand:
        if not self.is_whole:
            return demand_of(assignment.request for assignment in assignments)
        claims = (claim_for(request, at.node, "", at.devices, at.inside) for request, _, at, _ in assignments)
        launched = (node_of(assignment.machine) for assignment in assignments if assignment.machine is not None)
        return self.of_claims((claim._replace(personal=True) for claim in claims), launched)

    def expected(self, requests: Sequence[Request], placement: Demand | None = None) -> Demand:
        """Return the charge on devices that the project does not hold yet or, if exclusive, on the cheapest nodes.

        `placement` is the charge of the placement that was found. It stands in if no existing node could host the job.
        """
        if not self.is_whole:
            return demand_of(requests)
        if self._joins_its_group(requests[0]):
            return Demand()
        if cheapest := list(self._whole_nodes(requests[0]).values())[: len(requests)]:
            return sum(cheapest, Demand())
        return placement or sum(map(_on_new_devices, requests), Demand())

    def least(self, request: Request) -> Demand:
        """Return the charge if every device that the request can share is already the project's."""
        if not self.is_whole or request.exclusive:
            return self.expected([request])
        return _on_new_devices(replace(request, devices=tuple(ask for ask in request.devices if ask.units == WHOLE)))

    def exclusions(self, requests: Sequence[Request]) -> dict[str, str]:
        """Return the nodes to avoid, each with its reason, provided that others would keep the job within limits."""
        request = requests[0]
        if not (self.is_whole and self.limits) or self._joins_its_group(request):
            return {}
        if request.exclusive:
            return dict.fromkeys(self._large_nodes(request, len(requests)), NODE_TOO_LARGE)
        if not _has_shares(request) or len(requests) > 1 or not self.exceeds(request, _on_new_devices(request)):
            return {}
        nodes = self.fleet.pool(request.pool)
        sharing = {node.name for node in nodes if _may_share_a_device(request, node)}
        return {node.name: NO_SHARED_DEVICE for node in nodes if sharing and node.name not in sharing}

    def explain(self, request: Request) -> str:
        """Return a suffix that says why the charge is larger than the request."""
        if self.is_whole and request.exclusive:
            return "; an exclusive job counts as its whole node"
        if self.is_whole and _has_shares(request):
            return "; a shared device counts as a whole one"
        if self.is_whole and request.amounts.cores * 1000 > request.amounts.capacity_milli:
            return "; a pinned core counts as a vCPU"
        return ""

    def _joins_its_group(self, request: Request) -> bool:
        """Return True if a co-located job is already paying for the whole node."""
        group = request.together - {request.owner} if request.exclusive else ()
        return any(claim.exclusive for owner in group for claim in self.fleet.claims_of(owner))

    def _whole_nodes(self, request: Request) -> dict[str, Demand]:
        """Return the charge for each node that could host an exclusive request once it is empty, cheapest first."""
        if not (request.exclusive and self.limits):
            return {}
        closed, exceeds = request.excluded.keys() - request.second_chance, self._cached_check(request)
        charges = {
            node.name: charge_of([claim_for(request, node.name, "")._replace(personal=True)], node)
            for node in self.fleet.emptied().pool(request.pool)
            if node.name not in closed and may_host_with_devices(request, node)
        }

        def cost(name: str) -> tuple[bool, float]:
            fractions = (charges[name][resource] / max(milli(limit), 1) for resource, limit in self.limits.items())
            return exceeds(charges[name]), max(fractions)

        return {name: charges[name] for name in sorted(charges, key=cost)}

    def _large_nodes(self, request: Request, size: int) -> list[str]:
        """Leave the placer only nodes of which any `size` are within the limits, so that it cannot choose badly."""
        nodes, exceeds = list(self._whole_nodes(request).items()), self._cached_check(request)
        if exceeds(sum((charge for _, charge in nodes[:size]), Demand())):
            return []
        return [name for name, charge in nodes[size:] if exceeds(times(charge, size))]

    def _cached_check(self, request: Request) -> Callable[[Demand], bool]:
        """Most nodes of a pool have the same size."""
        exceeds = cache(lambda amounts: self.exceeds(request, Demand(dict(amounts))))
        return lambda charge: exceeds(frozenset(charge.items()))


def times(demand: Demand, factor: int) -> Demand:
    return Demand({resource: amount * factor for resource, amount in demand.items()})


def _on_new_devices(request: Request) -> Demand:
    demand = charge_of([Claim("", "", request.owner, request.amounts, personal=True)], None)
    for ask in request.devices:
        demand[ask.kind] += ask.count * WHOLE
    return +demand


def _has_shares(request: Request) -> bool:
    return any(ask.units < WHOLE for ask in request.devices)


def _may_share_a_device(request: Request, node: NodeView) -> bool:
    """Return True if the request fits on the devices that its project already holds on the node."""
    project = project_of(request.owner)
    claims = (claim for claim in node.claims.values() if claim.personal and project_of(claim.owner) == project)
    held = {device for claim in claims for device, _ in claim.devices}
    if not held or node.board is None:
        return False
    seen = node.over(request)
    free = tuple(units if device in held else 0 for device, units in zip(node.board.ids, seen.free_units, strict=True))
    return may_host_with_devices(request, seen.like(free_units=free))
