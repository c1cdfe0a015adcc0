"""Finds target nodes for the jobs on a draining node, planning sequentially so that capacity is not counted twice."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from rmctl.controllers.cloud.launch_limits import image_refusals
from rmctl.controllers.kinds.drain.jobs import ObservedJob
from rmctl.controllers.kinds.drain.view import DrainView
from rmctl.controllers.messages import missing_pool, refused_start
from rmctl.controllers.scheduling.placement_requests import SiblingSpec, owner_of, request_for
from rmctl.controllers.scheduling.preemption import schedule_preempting
from rmctl.controllers.scheduling.schedule import Ask, Granted, NoFit, Trial
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement.explain.suggestions import would_fit
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, job_display_name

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


def find_targets(
    jobs: Sequence[ObservedJob], view: DrainView, spec: DrainSpec, now: float, known: Mapping[Ref, MoveTarget]
) -> dict[Ref, MoveTarget]:
    """Find a target for each job, assuming that all of the jobs have already left the drained node.

    `known` holds earlier results. A suggested fix is not recomputed while the reason is unchanged.
    """
    node = spec.node
    owners, drained = {owner_of(observed.ref) for observed in jobs}, view.fleet.node(node)
    leaving = [] if drained is None else [key for key, claim in drained.claims.items() if claim.owner in owners]
    targets, suggestions_left = {}, MAX_SUGGESTIONS_PER_RECONCILE
    with view.fleet.without(leaving) as fleet, Trial(fleet) as trial:
        for job, siblings in ((observed.job, observed.siblings) for observed in jobs if observed.job):
            if job.spec.pool not in view.provisioners:
                targets[job.ref] = MoveTarget(None, missing_pool(job.spec.pool, "bundle"))
                continue
            provisioner = view.provisioners[job.spec.pool].for_job(job, job.status, now)
            request = _request(job, siblings, fleet, node, now)
            request = replace(request, pin=spec.target_of(job.ref) or request.pin)
            turn = view.turns.get(job.ref) if spec.targets is None else None  # the planner never preempts
            result = schedule_preempting(trial, [Ask(request, f"drain/{job.uid}")], provisioner, turn)
            if spec.targets is not None and isinstance(result, NoFit):
                targets[job.ref] = MoveTarget(None, f"cannot move: {request.pin} {result.pin_rejection or 'is gone'}")
                continue
            if isinstance(result, Granted):
                machine = trial.launched.get(result.placed.node)
                targets[job.ref] = MoveTarget(result.placed.node if machine is None else machine.describe())
                continue
            policy = trial.remaining(provisioner).policy
            reason, before = result.describe(fleet, policy) + _standby_note(job, siblings, view), known.get(job.ref)
            if before is not None and before == _no_target(reason, before.would_fit):
                targets[job.ref] = before
                continue
            fix = _suggest_fix(result.request, fleet, policy) if suggestions_left > 0 else None
            targets[job.ref], suggestions_left = _no_target(reason, fix), suggestions_left - 1
    return targets


def _request(job: Job, siblings: Sequence[Job], fleet: FleetView, node: str, now: float) -> Request:
    excluded = {refusal.node: refused_start(refusal.reason) for refusal in image_refusals(job.status, now)}
    excluded[node] = BEING_DRAINED
    others = list(map(SiblingSpec.of, siblings))
    request = request_for(
        job.ref,
        job.spec,
        others,
        fleet,
        ever_ran=True,
        excluded=excluded,
        now=now,
        durable=job.status.needs_durable_node,
    )
    return replace(request, spare="any")


def _standby_note(job: Job, siblings: Sequence[Job], view: DrainView) -> str:
    """`--force` evicts every remaining job, so it is harmless only if all of them are this bundle's standby."""
    active = [other for other in siblings if other.spec.role != job.spec.role and other.spec.entry == job.spec.entry]
    serving = next((other for other in active if is_serving(other) and other.status.node != job.status.node), None)
    if not job.spec.is_standby or serving is None:
        return ""
    note = f". It is the standby, and {job_display_name(serving.name)} keeps serving on {serving.status.node}"
    remaining = (observed.job for observed in view.jobs if observed.job and observed.on_node)
    if all(other.spec.is_standby and other.owner == job.owner for other in remaining):
        return f"{note}, so `--force` costs only the standby"
    return note


def _no_target(reason: str, change: str | None) -> MoveTarget:
    return MoveTarget(None, reason if change is None else f"{reason}. Would fit if {change}", change)


def _suggest_fix(request: Request, fleet: FleetView, policy: PoolPolicy) -> str | None:
    """Suggest a change that would make the job fit, preferring changes that come with a command."""
    suggestions = would_fit(request, fleet, policy)
    if not suggestions:
        return None
    best = next((suggestion for suggestion in suggestions if suggestion.command), suggestions[0])
    return best.text + (f": `{best.command}`" if best.command else "")
