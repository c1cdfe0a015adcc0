"""Watches that enqueue a bundle when its jobs or templates change."""

from __future__ import annotations

from rmctl.controllers.fleet.edge_responses import read_check_results
from rmctl.controllers.fleet.job_summary import summary_changed
from rmctl.controllers.fleet.traffic import list_claimants, list_claiming_bundles
from rmctl.controllers.kinds.bundle.traffic import find_route_failure
from rmctl.controllers.runtime.watches import Owns, Watches, referring
from rmctl.controllers.workloads.dependencies import awaits_dependencies, entries_of
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.peers import awaits_placement, is_about_to_be_placed, is_listed_as_ready
from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import reference_of
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.kinds.template import Template
from rmctl.resources.labels import HAS_FORMER_JOBS, USES_OTHERS, uses_label
from rmctl.resources.names import Ref, bundle_of, job_display_name
from rmctl.resources.status.health import ROUTE_FAILING
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx


def affects_bundle(bundle: Bundle, before: Job, after: Job) -> bool:
    """Ignore a first start or a final stop that the bundle's status already anticipates, to save reconciles."""
    if bundle.deleting:
        return before.blocker_for("Deleting") != after.blocker_for("Deleting")
    return summary_changed(bundle, before, after) and not (_is_first_start(before, after) and _awaits_starts(bundle))


def _is_first_start(before: Job, after: Job) -> bool:
    status = after.status
    if before.status.observed_generation or status.phase != "starting" or status.plans or after.spec.is_cron:
        return False
    ready = conditions.find(status.conditions, "Ready")
    return ready is not None and ready.reason == "Starting"


def _awaits_starts(bundle: Bundle) -> bool:
    """Return True if the bundle's status is unaffected by a job's first start.

    This is not the case if the status depends on the jobs' nodes, as with a resilience policy, a `count` or references.
    """
    return (
        bundle.spec.resilience_policy is None
        and bundle.spec.network != "spread"
        and not (bundle.status.members or bundle.status.uses or any(bundle.spec.claims()))
        and not bundle.status.jobs.waiting
        and conditions.find(bundle.status.conditions, "Available") is not None
    )


def endpoint_changed(before: Job, after: Job) -> bool:
    """Return True if the job's address changed, or it may have entered, left or stopped delaying a list."""
    return _endpoint(before) != _endpoint(after)


def _endpoint(job: Job) -> tuple[object, ...]:
    status = job.status
    placement = status.phase in ("pending", "backoff"), awaits_placement(job), is_about_to_be_placed(job)
    return placement, status.node, status.address, is_serving(job) and status.ports


def _bundles_using_address(tx: Tx, used: Job | Bundle) -> list[Ref]:
    if not resources.labelled(tx, "job", USES_OTHERS, "true"):  # cached, and usually empty
        return []
    users = listing.list_refs(tx, "job", (uses_label(bundle_of(used.ref).name), "true"))
    return sorted({bundle_of(user) for user in users if user.project == used.project})


def _has_switched(before: Bundle, after: Bundle) -> bool:
    return (before.status.active and before.status.active.role) != (after.status.active and after.status.active.role)


def _used_bundles(tx: Tx, job: Job) -> list[Ref]:
    """Return the bundles with a backup that the job refers to. What their users need decides when they switch."""
    names = (
        sorted({reference_of(key).bundle for key in job.spec.peers} - {"", job.spec.bundle}) if job.spec.peers else ()
    )
    bundles = (resources.by_name(tx, Bundle, name, job.project) for name in names)
    return [bundle.ref for bundle in bundles if bundle is not None and bundle.spec.replica_count == 2]


def _next_claimants(tx: Tx, route: Route) -> list[Ref]:
    """Return the bundles that could not create their route while this one existed."""
    return list_claimants(tx, ("route", route.spec.claim))


def _bundles_routing_to(tx: Tx, job: Job) -> list[Ref]:
    """Return the bundles that have taken over a route which still leads to this job, or may do so again."""
    name, routes = job_display_name(job.name), resources.labelled(tx, "route", HAS_FORMER_JOBS, "true", job.project)
    return [Ref("bundle", route.spec.bundle, job.project) for route in routes if name in route.spec.possible_jobs]


def _listing_changed(before: Job, after: Job) -> bool:
    return (is_listed_as_ready(before), before.status.node) != (is_listed_as_ready(after), after.status.node)


def _route_failure_changed(bundle: Bundle, before: Route, after: Route) -> bool:
    is_reported = conditions.find(bundle.status.conditions, ROUTE_FAILING) is not None
    return is_reported or find_route_failure(before) != find_route_failure(after)


def _routed_bundles(tx: Tx, edge: Edge) -> list[Ref]:
    """A node's results may have arrived before it counted as serving."""
    return [] if read_check_results(tx, edge) is None else list(list_claiming_bundles(tx))


def _bundles_behind_proxy(tx: Tx, job: Job) -> list[Ref]:
    """Return the bundles whose ports must admit the node of this job, if it is a proxy."""
    bundles = list_claiming_bundles(tx) if job.spec.proxy == HTTP else {}
    return [ref for ref, spec in bundles.items() if any(entry.edge_only_ports for entry in spec.jobs)]


def _awaited_bundles(_tx: Tx, job: Job) -> list[Ref]:
    """Return the other bundles in the job's `after`, whose `deleteAfterSeconds` it postpones while it is waiting."""
    if not job.spec.after:
        return []
    names = {key.bundle for key in entries_of(job)} - {job.spec.bundle}
    return [Ref("bundle", name, job.project) for name in sorted(names)]


def _wait_changed(before: Job, after: Job) -> bool:
    return awaits_dependencies(before) != awaits_dependencies(after) or before.spec.after != after.spec.after


BUNDLE_WATCHES = (
    Watches(Job, _awaited_bundles, when=_wait_changed),
    Owns(Job, when=affects_bundle),
    Watches(Job, _bundles_using_address, on=("status",), when=endpoint_changed, needs_label=("job", USES_OTHERS)),
    Watches(Bundle, _bundles_using_address, on=("status",), when=_has_switched),
    Watches(
        Job, _used_bundles, on=("spec",), when=lambda before, after: before.spec.peers.keys() != after.spec.peers.keys()
    ),
    Owns(Route, when=_route_failure_changed),
    Watches(
        Edge, _routed_bundles, on=("status",), when=lambda before, after: before.status.nodes != after.status.nodes
    ),
    Watches(Job, _bundles_routing_to, when=_listing_changed, needs_label=("route", HAS_FORMER_JOBS)),
    Watches(Job, _bundles_behind_proxy, when=lambda before, after: before.status.address != after.status.address),
    Watches(Route, _next_claimants, on=("removal",)),
    Watches(Template, referring("bundle"), on=("spec", "removal")),
)
