"""Finds target nodes for the jobs on draining nodes, planning sequentially so that capacity is not counted twice."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType

from rmctl.controllers.cloud.launch_limits import image_refusals
from rmctl.controllers.messages import missing_pool, refused_start
from rmctl.controllers.scheduling import placement_requests
from rmctl.controllers.scheduling.placement_requests import SiblingSpec
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, Granted, Trial
from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import describe_plan
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref

BEING_DRAINED = "it is draining"
MAX_SUGGESTIONS_PER_RECONCILE = 3
"""The maximum number of suggested fixes computed per reconcile, since computing them is slow in a large pool."""


@dataclass(frozen=True)
class MoveTarget:
    """The node or new instance that a job could move to now. If there is none, `reason` explains why."""

    node: str | None
    reason: str = ""
    would_fit: str | None = None
    """A change that would make the job fit. Also included in `reason`."""


@dataclass(frozen=True)
class PlacementInputs:
    """The inputs to placement. Each bundle's jobs are keyed by (project, bundle)."""

    fleet: FleetView = field(default_factory=FleetView)
    provisioners: Mapping[str, Provisioner] = field(default_factory=dict)
    """Keyed by pool name."""
    siblings: Mapping[tuple[str, str], Sequence[SiblingSpec]] = field(default_factory=dict)


def find_targets(
    jobs: Sequence[Job],
    plans: PlacementInputs,
    nodes: Sequence[str],
    now: float,
    known: Mapping[Ref, MoveTarget] = MappingProxyType({}),
) -> dict[Ref, MoveTarget]:
    """Find a target outside `nodes` for each job, assuming that all of the jobs have already left those nodes.

    `known` holds earlier results. A suggested fix is not recomputed while the reason is unchanged.
    """
    owners = {placement_requests.owner_of(job.ref) for job in jobs}
    drained = [node for name in nodes if (node := plans.fleet.node(name)) is not None]
    leaving = [claim.allocation for node in drained for claim in node.claims.values() if claim.owner in owners]
    with plans.fleet.without(leaving) as fleet, Trial(fleet) as trial:
        search = _Search(plans, trial, dict.fromkeys(nodes, BEING_DRAINED), now)
        return {job.ref: search.find(job, known.get(job.ref)) for job in jobs}


@dataclass
class _Search:
    plans: PlacementInputs
    trial: Trial
    excluded: Mapping[str, str]
    now: float
    suggestions_computed: int = 0

    def find(self, job: Job, known: MoveTarget | None) -> MoveTarget:
        provisioner = self.plans.provisioners.get(job.spec.pool)
        if provisioner is None:
            return MoveTarget(None, missing_pool(job.spec.pool, "bundle"))
        fleet, limited = self.trial.fleet, provisioner.for_job(job, job.status, self.now)
        result = self.trial.schedule([Ask(self._request(job), f"drain/{job.uid}")], limited)
        if isinstance(result, Granted):
            launch = self.trial.launched.get(result.placed.node)
            return MoveTarget(result.placed.node if launch is None else describe_plan(launch.plan))
        limited = self.trial.remaining(limited)
        reason = result.describe(fleet, limited.policy)
        if known is not None and known == _no_target(reason, known.would_fit):
            return known
        if self.suggestions_computed == MAX_SUGGESTIONS_PER_RECONCILE:
            return MoveTarget(None, reason)
        self.suggestions_computed += 1
        return _no_target(reason, _suggest_fix(result.request, fleet, limited.policy))

    def _request(self, job: Job) -> Request:
        siblings = [
            sibling for sibling in self.plans.siblings.get((job.project, job.spec.bundle), ()) if sibling.ref != job.ref
        ]
        refused = {refusal.node: refused_start(refusal.reason) for refusal in image_refusals(job.status, self.now)}
        request = placement_requests.request_for(
            job.ref,
            job.spec,
            siblings,
            self.trial.fleet,
            ever_ran=True,
            excluded={**refused, **self.excluded},
            now=self.now,
        )
        return replace(request, spare="any")


def _no_target(reason: str, change: str | None) -> MoveTarget:
    return MoveTarget(None, reason if change is None else f"{reason}. Would fit if {change}", change)


def _suggest_fix(request: Request, fleet: FleetView, policy: PoolPolicy) -> str | None:
    """Suggest a change that would make the job fit, preferring changes that come with a command."""
    suggestions = would_fit(request, fleet, policy)
    if not suggestions:
        return None
    best = next((suggestion for suggestion in suggestions if suggestion.command), suggestions[0])
    return best.text + (f": `{best.command}`" if best.command else "")
