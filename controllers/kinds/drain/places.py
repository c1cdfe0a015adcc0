"""Plans where the jobs of drained nodes could go, one after the other, so that none counts on the place of another."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType

from rmctl.controllers import placement_requests
from rmctl.controllers.fleet.view import node_of
from rmctl.controllers.launch_limits import image_refusals
from rmctl.controllers.machine_orders import Provisioner
from rmctl.controllers.messages import missing_pool, refused_start
from rmctl.controllers.placement_requests import Mate
from rmctl.placement import FleetView, PoolPolicy, Request, claim_for
from rmctl.placement.explain.explanation import no_machines
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import sentence
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref

BEING_DRAINED = "its jobs move away"
MOST_HELPED = 3
"""For so many jobs a pass finds out what would help: in a large pool that takes long."""


@dataclass(frozen=True)
class Place:
    """The node that a job could move to now, or a new machine; without one, `reason` says why there is none."""

    node: str | None
    reason: str = ""
    would_fit: str | None = None
    """A change that would help. `reason` includes it."""


@dataclass(frozen=True)
class Plans:
    """The data for the plans. `mates` has the other jobs of each bundle, by (project, bundle)."""

    fleet: FleetView = field(default_factory=FleetView)
    provisioners: Mapping[str, Provisioner] = field(default_factory=dict)
    """By pool."""
    mates: Mapping[tuple[str, str], Sequence[Mate]] = field(default_factory=dict)


def find_places(
    jobs: Sequence[Job],
    plans: Plans,
    nodes: Sequence[str],
    now: float,
    known: Mapping[Ref, Place] = MappingProxyType({}),
) -> dict[Ref, Place]:
    """The places of the jobs outside of `nodes`. The jobs are planned as if all of them had left these nodes.

    `known` are the results of earlier plans. While a reason holds, the change that would help is not searched again.
    """
    owners = {placement_requests.owner_of(job.ref) for job in jobs}
    drained = [node for name in nodes if (node := plans.fleet.node(name)) is not None]
    leaving = [claim.allocation for node in drained for claim in node.claims.values() if claim.owner in owners]
    with plans.fleet.without(leaving) as fleet:
        search = _Search(plans, fleet, dict(plans.provisioners), dict.fromkeys(nodes, BEING_DRAINED), now)
        try:
            return {job.ref: search.find(job, known.get(job.ref)) for job in jobs}
        finally:
            for allocation in search.planned:
                fleet.drop_claim(allocation)
            for name in search.launched:
                fleet.remove_node(name)


@dataclass
class _Search:
    """Claims each place in `fleet` that it finds; `planned` are these claims."""

    plans: Plans
    fleet: FleetView
    provisioners: dict[str, Provisioner]
    excluded: Mapping[str, str]
    now: float
    planned: list[str] = field(default_factory=list)
    launched: dict[str, str] = field(default_factory=dict)
    """The nodes that were added for new instances, each with its description."""
    helped: int = 0

    def find(self, job: Job, known: Place | None) -> Place:
        provisioner = self.provisioners.get(job.spec.pool)
        if provisioner is None:
            return Place(None, missing_pool(job.spec.pool, "bundle"))
        limited, allocation = provisioner.for_job(job, job.status, self.now), f"drain/{job.uid}"
        request, result, placed, machine = limited.assign(self._request(job), self.fleet, allocation)
        if machine is not None:
            self.launched[machine.node] = sentence(result)
            self.fleet.put_node(node_of(machine))
            self.provisioners[job.spec.pool] = provisioner.after(machine)
        if placed is not None:
            self.planned.append(allocation)
            self.fleet.put_claim(claim_for(request, placed.node, allocation, placed.devices, placed.inside))
            return Place(self.launched.get(placed.node, placed.node))
        reason = sentence(result) + no_machines(request, self.fleet, limited.policy)
        if known is not None and known == _no_place(reason, known.would_fit):
            return known
        if self.helped == MOST_HELPED:
            return Place(None, reason)
        self.helped += 1
        return _no_place(reason, _help(request, self.fleet, limited.policy))

    def _request(self, job: Job) -> Request:
        mates = [mate for mate in self.plans.mates.get((job.project, job.spec.bundle), ()) if mate.ref != job.ref]
        refused = {refusal.node: refused_start(refusal.reason) for refusal in image_refusals(job.status, self.now)}
        request = placement_requests.request_for(
            job.ref, job.spec, mates, self.fleet, ever_ran=True, excluded={**refused, **self.excluded}, now=self.now
        )
        return replace(request, spare="any")


def _no_place(reason: str, change: str | None) -> Place:
    return Place(None, reason if change is None else f"{reason}. Would fit if {change}", change)


def _help(request: Request, fleet: FleetView, policy: PoolPolicy) -> str | None:
    """A change that would give the job a place, if possible one that a command makes."""
    found = would_fit(request, fleet, policy)
    if not found:
        return None
    helps = next((one for one in found if one.command), found[0])
    return helps.text + (f": `{helps.command}`" if helps.command else "")
