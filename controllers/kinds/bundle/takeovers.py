"""Follows a route that has come from another bundle, whose jobs stand by until the new ones have served it well.

This is no part of the rollout, because a new bundle has none, and neither does one that only gains a route.
"""

from __future__ import annotations

import math

from rmctl.controllers.fleet.edge_responses import instance_tag
from rmctl.controllers.kinds.bundle.route_moves import Wait, list_foreign_backends
from rmctl.controllers.kinds.bundle.traffic_verdicts import judge_takeover
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.peers import is_listed_as_ready
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import Place
from rmctl.resources.kinds.rollout import TrafficBaseline, TrafficVerdict
from rmctl.resources.kinds.route import Route, RouteSpec, Takeover
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, bundle_of, job_display_name, job_ref
from rmctl.resources.status.traffic_verdict import describe_traffic


def follow_takeover(bundle: Bundle, entry: str, route: Route, view: BundleView, now: float) -> Takeover | None:
    """Return None once the new jobs have passed, or no former one is left to return to."""
    takeover = route.spec.takeover if route.spec.bundle == bundle.name else _begin(bundle, route.spec, now)
    if takeover is None or not (former := _list_jobs(takeover, view)):
        return None
    instances = tuple(sorted({*takeover.baseline.instances, *map(instance_tag, former)}))
    takeover = updated(takeover, baseline=updated(takeover.baseline, instances=instances))
    own = _list_own(entry, view)
    listed = {place.job for place in route.spec.backends if route.spec.is_ready}
    untried = [job for job in own if job.status.run_fingerprint not in takeover.failed_runs]
    serving = [job for job in untried if job_display_name(job.name) in listed]
    if takeover.verdict.outcome == "Worse":
        if not any(map(is_listed_as_ready, untried)):
            return takeover
        takeover = updated(takeover, verdict=TrafficVerdict())
    update = bundle.spec.update
    is_watched = route.spec.forwards_http and update.halt_on_errors is not False and update.min_ready_seconds != 0
    if is_watched and not view.change.undo and not takeover.baseline.is_watch_over:
        takeover = judge_takeover(takeover, route, serving, view, now)
    elif serving:
        takeover = updated(takeover, baseline=updated(takeover.baseline, is_watch_over=True))
    if takeover.verdict.outcome == "Worse":
        runs = tuple(sorted({job.status.run_fingerprint for job in own} - {""}))
        return updated(takeover, failed_runs=runs, baseline=updated(takeover.baseline, watched_since=None))
    return None if takeover.baseline.is_watch_over and len(untried) == len(own) else takeover


def _begin(bundle: Bundle, route: RouteSpec, now: float) -> Takeover | None:
    if route.takeover is not None:  # the bundle that is losing the route has never passed
        return None if route.takeover.bundle == bundle.name else _begin_from(route.takeover.backends, now)
    if not route.is_ready or not list_foreign_backends((place.job for place in route.backends), bundle.name):
        return None
    return _begin_from(route.backends, now)


def _begin_from(backends: tuple[Place, ...], now: float) -> Takeover:
    former = bundle_of(job_ref(backends[0].job)).name
    return Takeover(bundle=former, backends=backends, since=now, baseline=TrafficBaseline())


def _list_jobs(takeover: Takeover, view: BundleView) -> list[Job]:
    names = {place.job for place in takeover.backends}
    return [job for job in view.handovers.former_jobs if job_display_name(job.name) in names and not job.deleting]


def _list_own(entry: str, view: BundleView) -> list[Job]:
    return [job for job in view.jobs if job.spec.entry == entry and not job.deleting]


def find_takeover_wait(bundle: Bundle, route: RouteSpec, view: BundleView, *, is_rolling: bool) -> Wait | None:
    """A rollout of the new jobs may be the fix, and reports its own failures."""
    if (takeover := route.takeover) is None or is_rolling:
        return None
    former = Ref("bundle", takeover.bundle, bundle.project)
    advice = f"Apply a fix, or give the route back with {quoted('undo', former)}"
    if takeover.verdict.outcome == "Worse":
        problem = describe_traffic(takeover.verdict.model_dump(by_alias=True))
        return Wait(f"{route.claim} leads to {former} again: {problem}. {advice}", 0.0, is_failure=True)
    if not list_foreign_backends((place.job for place in route.backends), bundle.name):
        return Wait(f"checking how {route.job} answers the requests to {route.claim}", math.inf)
    own, kept = _list_own(route.job, view), f"{route.claim} still leads to {former}"
    if any(map(is_listed_as_ready, own)):
        return None  # it is waiting for the edge
    if crashed := next((job for job in own if _has_crashed(bundle, job)), None):
        return Wait(f"{kept}: {job_display_name(crashed.name)} has crashed. {advice}", 0.0, is_failure=True)
    timeout_at = takeover.since + bundle.spec.update.ready_timeout_seconds
    return Wait(f"{kept}: no job of {route.job} is ready. {advice}", timeout_at, is_failure=True)


def _has_crashed(bundle: Bundle, job: Job) -> bool:
    return job.status.consecutive_failures > 0 and job.status.history_generation >= bundle.history_generation
