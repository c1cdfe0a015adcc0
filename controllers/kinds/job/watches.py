"""The writes that enqueue a job, and what the runtime does for a job outside its reconciles."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet import new_routes
from rmctl.controllers.fleet.proxy_targets import record_stray
from rmctl.controllers.fleet.traffic import edge_changed
from rmctl.controllers.fleet.volumes import returning_jobs
from rmctl.controllers.kinds.job.core import kept_spec
from rmctl.controllers.kinds.job.core.view import node_state
from rmctl.controllers.kinds.job.gate import permits
from rmctl.controllers.kinds.job.start import after, volumes
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.rollout.proof import has_proven, program_version
from rmctl.resources.kinds.edge import Edge, service_name
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.labels import BUNDLE_LABEL, PROXY_LABEL
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_key
from rmctl.store import listing, nodes, resources, saved_results, tasks
from rmctl.store.capacity import move_slots
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt


def _migrated_job(_tx: Tx, migration: Migration) -> list[Ref]:
    key = job_key(migration.spec.job)
    return [] if key is None else [Ref("job", key.wire, migration.project)]


def _proxies(tx: Tx, _changed: Edge) -> Sequence[Ref]:
    return listing.list_refs(tx, "job", (PROXY_LABEL, "true"))


def _proxies_of(tx: Tx, route: Route) -> Sequence[Ref]:
    proxies = sorted({route.spec.proxy, HTTP}) if route.spec.checks else [route.spec.proxy]
    jobs = (job for proxy in proxies for job in listing.list_refs(tx, "job", (BUNDLE_LABEL, service_name(proxy))))
    return [ref for ref in jobs if ref.project == PROJECT]


def _proxies_of_established(tx: Tx, route: Route) -> Sequence[Ref]:
    """Such a route has clients, so its changes are never debounced."""
    return () if new_routes.is_new(route, tx.now) else _proxies_of(tx, route)


def _route_changed(before: Route, after: Route) -> bool:
    is_same = (before.generation, before.deleting) == (after.generation, after.deleting)
    return not is_same or (before.status.certificate, before.status.users) != (
        after.status.certificate,
        after.status.users,
    )


def _drop_rows(tx: Tx, job: Job) -> None:
    if job.status.proxy_targets:
        record_stray(tx, job)
    nodes.drop_instances(tx, job.uid)
    if job.spec.runs_to_completion:  # garbage collection finds the copies of a job that has since become a service
        saved_results.drop(tx, job.uid)
    move_slots.free(tx, job.uid)
    returning_jobs.remember_data(tx, job)
    if job.spec.tasks is not None:
        tasks.drop_array(tx, job.uid)


def _frozen_status(tx: Tx, job: Job) -> JobStatus:
    """Follow the node's reports, so that a job that is not being reconciled keeps its traffic while it is ready."""
    status = job.status
    row = nodes.find_instance(tx, job.uid, status.instance_id or "") if status.phase == "running" else None
    is_ready = row is not None and row.state == "ready" and row.ready and not _is_silent(tx, row.node)
    may_be_held = status.move is not None and status.move.phase != "done"  # a handover holds back the output
    if may_be_held and not is_serving(job):
        is_ready = False
    if not job.spec.runs_to_completion and has_proven(job, tx.now):  # no reconcile would see it stop being ready
        status = updated(status, proven_version=program_version(job.spec))
    return updated(status, kept=is_ready, proof_started_at=None)


def _is_silent(tx: Tx, name: str) -> bool:
    try:
        node = resources.by_name(tx, Node, name)
    except Corrupt:  # which may be why the job's reconciles fail
        return False
    return node is None or node_state(node, nodes.facts(tx, name)).silent


def _yield_move_slot(tx: Tx, _before: Job, job: Job) -> None:
    """A move makes no progress while its job is paused, so it would block the pool's other moves."""
    if job.status.move is not None and was_paused(job):
        move_slots.exempt(tx, job.uid)


WATCHES = (
    Watches(Migration, _migrated_job, on=("spec", "metadata")),
    *after.WATCHES,
    *permits.PROTECTION_WATCHES,
    volumes.WATCH,
    Watches(Route, _proxies_of, when=_route_changed, debounce_seconds=new_routes.debounce_seconds),
    Watches(Route, _proxies_of_established, when=_route_changed),
    Watches(Edge, _proxies, when=edge_changed),
)
HOOKS = Hooks(
    spec=returning_jobs.reclaim_image_volumes,
    replaced=kept_spec.keep,
    status=_yield_move_slot,
    removal=_drop_rows,
    frozen_status=_frozen_status,
)
