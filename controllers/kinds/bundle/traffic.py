"""Tells a bundle's jobs and routes which replica is active, in the transaction that decides it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.edge_responses import instance_tag
from rmctl.controllers.fleet.traffic import entrance_label
from rmctl.controllers.kinds.bundle.backend_checks import find_place, list_routes, list_timeouts
from rmctl.controllers.kinds.bundle.failover import FailoverPlan
from rmctl.controllers.kinds.bundle.retiring_routes import is_retiring
from rmctl.controllers.kinds.bundle.route_moves import Wait, list_edge_waits, list_foreign_backends, wait_for_withheld
from rmctl.controllers.kinds.bundle.takeovers import find_takeover_wait, follow_takeover
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.runtime.decision import Apply, Delete
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob
from rmctl.controllers.workloads.expansion.traffic_fields import port_index
from rmctl.controllers.workloads.peers import is_listed_as_ready
from rmctl.controllers.workloads.rollout.batches import EVIDENCE_POLL_SECONDS
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.conditions import Cause, Condition, condition
from rmctl.resources.instants import latest, rfc3339
from rmctl.resources.kinds.bundle import Bundle, BundleStatus, Rollout
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import BackendCheck, Route, RouteEntry, RouteSpec, Takeover
from rmctl.resources.labels import BUNDLE_LABEL, HAS_FORMER_JOBS, ROUTE_LABEL
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_display_name, route_name
from rmctl.resources.records.event import Event
from rmctl.resources.status.health import ROUTE_FAILING, SERVER_ERRORS, is_outdated

HANDOVER_RECHECK_SECONDS = 5.0
"""Only a route's owner enqueues other bundles when a claim on it changes."""


class RoutePlan(NamedTuple):
    changes: Sequence[Apply | Delete]
    events: Sequence[Event]
    next_check: float | None
    wait: Wait | None


def with_failover_setting(documents: Mapping[str, Document], latest_document: Document) -> dict[str, Document]:
    """Give held jobs the bundle's current `failover`. A planned switch needs both replicas to know of it."""
    seconds = latest_document.get("failoverSeconds")
    setting = {} if seconds is None else {"failoverSeconds": seconds}
    return {name: without(document, "failoverSeconds") | setting for name, document in documents.items()}


def with_replica_state(
    documents: Mapping[str, Document], jobs: Sequence[ExpectedJob], plan: FailoverPlan, view: BundleView
) -> Mapping[str, Document]:
    """Add `replica` and `floatingIp` to the specs that need them. Neither restarts a job."""
    result = dict(documents)
    for job in jobs:
        document = documents[job.key.wire]
        has_files = any(file.get("replica") for file in document.get("files", {}).values())
        is_needed = has_files or "address" in document or "failoverSeconds" in document
        if is_needed or "replica" in document:
            state = "active" if job.spec.role == plan.role else "standby"
            replica = {
                "state": state,
                "term": plan.active.term if plan.active else 1,
                "vital": job.spec.entry in plan.vital,
            }
            fields = {
                "replica": replica if is_needed else None,
                "floatingIp": view.floating_ips.get(document.get("address", "")),
            }
            result[job.key.wire] = without(document, *fields) | {name: value for name, value in fields.items() if value}
    return result


def plan_routes(
    bundle: Bundle, expected: Sequence[ExpectedJob], plan: FailoverPlan, rollout: Rollout, view: BundleView, now: float
) -> RoutePlan:
    existing = {route.name: route for route in (*view.routes, *view.handovers.incoming)}
    withheld = {route.name for route in view.handovers.withheld}
    waits = list(map(wait_for_withheld, view.handovers.withheld))
    changes: list[Apply | Delete] = []
    events: list[Event] = []
    timeouts = list(list_timeouts(view))
    for entry, route, index in list_routes(bundle.spec, expected):
        if route_name(route.claim) in withheld:
            continue
        before = existing.pop(route_name(route.claim), None)
        takeover = None if before is None or route.redirect else follow_takeover(bundle, entry, before, view, now)
        document: Document = route.model_dump(mode="json", by_alias=True, exclude_none=True) | {
            "bundle": bundle.name,
            "job": entry,
            "hasStandby": bundle.spec.replica_count == 2,
            **_backends(route, entry, index, plan.role, before, takeover, view, bundle.status),
        }
        document = _with_progress(document, route, takeover, view)
        if before is not None and (hold_until := _hold_for_check(route, document, before.spec, view)) is not None:
            if now < hold_until:
                document |= _holding(hold_until)
                timeouts.append(hold_until)
            elif before.spec.hold_until is not None:
                message = f"was not listening within the hold of {route.claim}, so requests got 503"
                events.append(Event("HoldExpired", message, "Warning"))
        document = _with_entry_state(document, route, entry, bundle, plan, view)
        former_jobs = list_foreign_backends([place["job"] for place in document["backends"]], bundle.name)
        if former_jobs or route.claim in view.port_moves or takeover is not None:
            spec = RouteSpec.model_validate(document)
            waits += list_edge_waits(spec)
            waits += filter(None, [find_takeover_wait(bundle, spec, view, is_rolling=rollout.is_active)])
        if takeover is not None and not former_jobs:
            timeouts.append(now + EVIDENCE_POLL_SECONDS)
        if before is None or before.document != document:
            changes.append(_apply(bundle, route, document, before, has_former_jobs=bool(former_jobs or takeover)))
    removed = [route for route in existing.values() if not route.deleting]
    changes += filter(None, (_plan_removal(bundle, route, plan.role, rollout, view) for route in removed))
    if withheld or view.handovers.outgoing or (removed and rollout.is_active):
        timeouts.append(now + HANDOVER_RECHECK_SECONDS)
    wait = min(waits, key=lambda wait: wait.stalls_at, default=None)
    if wait is not None and now < wait.stalls_at < math.inf:
        timeouts.append(wait.stalls_at)
    return RoutePlan(changes, events, min(timeouts, default=None), wait)


def _with_progress(document: Document, route: RouteEntry, takeover: Takeover | None, view: BundleView) -> Document:
    """Add the edge's checks, and the state of a move to another port or from another bundle."""
    document = dict(document)
    if checks := view.checks.get(route.claim):
        document["checks"] = _check_documents(checks)
    if (move := view.port_moves.get(route.claim)) is not None:
        document = without(document, "port") | ({} if move.port is None else {"port": move.port})
        document["portTrials"] = _check_documents(move.trials)
    if takeover is not None:
        document["takeover"] = takeover.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    return document


def _with_entry_state(
    document: Document, route: RouteEntry, entry: str, bundle: Bundle, plan: FailoverPlan, view: BundleView
) -> Document:
    document = dict(document)
    # What a new version answers before it is ready must not count against it.
    if route.forwards_http and (document["isReady"] or entry not in bundle.status.rollout.baselines):
        document |= _instances(document["backends"], view)
    if any(job.status.ended for job in view.jobs if job.spec.entry == entry):
        document["hasEnded"] = True
    if entry in bundle.spec.entries_at_zero and not document["backends"] and "holdUntil" not in document:
        document["scaledToZero"] = True
    if entry in plan.unserved:
        document["heldSwitch"] = plan.held_back
    return document


def _plan_removal(bundle: Bundle, route: Route, role: str, rollout: Rollout, view: BundleView) -> Apply | Delete | None:
    if route.name in view.handovers.outgoing:
        return None
    if route.name in view.displaced_routes or not is_retiring(route, bundle.status.rollout, rollout):
        return Delete(route.ref)
    document = _retiring_document(route, role, view)
    return None if document == route.document else _apply(bundle, route.spec, document, route, has_former_jobs=False)


def _apply(
    bundle: Bundle, route: RouteEntry, document: Document, before: Route | None, *, has_former_jobs: bool
) -> Apply:
    labels = {BUNDLE_LABEL: bundle.name, ROUTE_LABEL: entrance_label(route.entrance)}
    if has_former_jobs or (before is not None and HAS_FORMER_JOBS in before.labels):
        labels[HAS_FORMER_JOBS] = "true" if has_former_jobs else "false"
    ref = Ref("route", route_name(route.claim), bundle.project)
    return Apply(ref, document, labels, takes_over=before is not None and before.owner != bundle.uid)


def _retiring_document(route: Route, role: str, view: BundleView) -> Document:
    """List the entry's ready jobs that still have the route's port, whichever version they are running."""
    jobs = [job for job in view.jobs if (job.spec.entry, job.spec.role) == (route.spec.job, role) and not job.deleting]
    first = min(jobs, key=lambda job: job.spec.member, default=None)
    places = []
    for job in sorted(filter(is_listed_as_ready, jobs), key=lambda job: job.spec.member):
        index = _find_retiring_index(route.spec, job, first)
        if index is not None and (place := find_place(job, route.spec, index, view)) is not None:
            places.append(place.model_dump(exclude_unset=True))
    document = without(route.document, "checks", "portTrials", "takeover", "instances", "holdUntil") | {
        "isRetiring": True
    }
    hold_until = latest(job.status.hold_until for job in jobs)
    if not places and hold_until is not None and route.spec.max_hold_seconds:
        return document | _holding(hold_until)
    return document | {"backends": places, "isReady": bool(places)}


def _find_retiring_index(route: RouteSpec, job: Job, first: Job | None) -> int | None:
    """`port` names a port of the entry's first job, from which the other members' ports may be counted up."""
    known = next((place.port for place in route.backends if place.job == job_display_name(job.name)), None)
    ports = job.spec.requirements.required_host_ports
    if known is not None and (index := port_index(updated(route, port=known), ports)) is not None:
        return index
    return None if first is None else port_index(route, first.spec.requirements.required_host_ports)


def _check_documents(checks: Mapping[str, BackendCheck]) -> Document:
    return {job: check.model_dump(mode="json", by_alias=True, exclude_none=True) for job, check in checks.items()}


def _backends(
    route: RouteEntry,
    entry: str,
    index: int,
    role: str,
    before: Route | None,
    takeover: Takeover | None,
    view: BundleView,
    status: BundleStatus,
) -> Document:
    """List the entry's ready jobs. Without one, keep the former ones, hold requests, or list the placed jobs."""
    jobs = [job for job in view.jobs if job.spec.role == role and not job.deleting]
    own = sorted((job for job in jobs if job.spec.entry == entry), key=lambda job: job.spec.member)
    awaited = {name for name, check in view.checks.get(route.claim, {}).items() if check.is_awaited}
    failed_runs = () if takeover is None else takeover.failed_runs
    listable = (*(job for job in jobs if job.status.run_fingerprint not in failed_runs), *view.handovers.former_jobs)
    serving = {(job_display_name(job.name), job.status.node) for job in listable if is_listed_as_ready(job)}
    move = view.port_moves.get(route.claim)

    def index_of(job: Job) -> int:
        return index if move is None or move.has_moved(job_display_name(job.name)) else move.port_index

    def only_ready(places: Sequence[Document]) -> list[Document]:
        return [place for place in places if (place["job"], place["node"]) in serving and place["job"] not in awaited]

    places = (find_place(job, route, index_of(job), view) for job in own if job.status.phase in ("starting", "running"))
    placed = [place.model_dump(exclude_unset=True) for place in places if place is not None]
    ready = only_ready(placed)
    if not ready and before is not None:
        ready = only_ready(before.document["backends"])
        if not ready and takeover is not None:
            ready = only_ready([place.model_dump(exclude_unset=True) for place in takeover.backends])
    elif before is not None and status.surplus:
        # A renamed entry's canary must not get all requests while its peers are starting with the old version.
        names = {job_display_name(job.name) for job in own}
        if names.intersection(status.held).difference(place["job"] for place in ready):
            former = set(status.surplus) - names
            ready += only_ready([place for place in before.document["backends"] if place["job"] in former])
    hold_until = latest(job.status.hold_until for job in own)
    if not ready and hold_until is not None and route.max_hold_seconds:
        return _holding(hold_until)
    return {"backends": ready or placed, "isReady": bool(ready)}


def _holding(until: float) -> Document:
    return {"backends": [], "isReady": False, "holdUntil": rfc3339(until)}


def _hold_for_check(route: RouteEntry, document: Document, before: RouteSpec, view: BundleView) -> float | None:
    """Return until when to hold requests for a ready job to which the edge has yet to connect.

    A job without a probe may even have let its predecessor or its last peer stop, with no hold of their own.
    """
    checks = view.checks.get(route.claim, {})
    placed = {place["job"] for place in document["backends"]}
    awaited = {job: check.since for job, check in checks.items() if job in placed and check.is_awaited}
    if not (awaited and route.max_hold_seconds):
        return None
    limit = max(awaited.values()) + route.max_hold_seconds
    if before.hold_until is not None:
        return min(before.hold_until, limit)
    has_probe = any(job.spec.readiness for job in view.jobs if job_display_name(job.name) in awaited)
    return limit if before.is_ready and not has_probe else None


def _instances(backends: Sequence[Document], view: BundleView) -> Document:
    names = {place["job"] for place in backends}
    jobs = (*view.jobs, *view.handovers.former_jobs)
    tags = {name: instance_tag(job) for job in jobs if (name := job_display_name(job.name)) in names}
    return {"instances": tags} if tags else {}


def find_route_failure(route: Route) -> str | None:
    """Return how the route is failing although its jobs are ready."""
    spec = route.spec
    reasons = {each.reason for each in route.status.conditions}
    if SERVER_ERRORS in reasons:
        return f"{route.ref} is failing most requests"
    is_unreachable = any(check.state == "Unreachable" for check in spec.checks.values())
    if "NoBackend" in reasons and not is_outdated(route) and (spec.is_ready or is_unreachable):
        return f"{route.ref} gets no response from {spec.job}"
    return None


def route_condition(routes: Sequence[Route]) -> Condition | None:
    for route in routes:
        if failure := find_route_failure(route):
            return updated(condition(ROUTE_FAILING, True, ROUTE_FAILING, failure), cause=Cause.of(route.ref))
    return None
