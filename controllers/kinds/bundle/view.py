"""The state that a bundle reconcile reads: jobs, templates, and the replicas' failure domains."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from rmctl.controllers.fleet.edge_responses import EdgeResponses
from rmctl.controllers.fleet.job_summary import summarized
from rmctl.controllers.fleet.liveness.hearing import Hearing
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.rollout_origin import observe_change
from rmctl.controllers.fleet.traffic import find_edge
from rmctl.controllers.kinds.bundle.link_view import LinkView
from rmctl.controllers.kinds.bundle.retiring_routes import read_displaced
from rmctl.controllers.kinds.bundle.route_moves import Handovers, PortMove, read_handovers
from rmctl.controllers.kinds.bundle.surplus import Obstacles, find_obstacles, has_removed_active_backup
from rmctl.controllers.workloads.awaited_steps import read_awaited_in
from rmctl.controllers.workloads.dependencies import awaits_dependencies, list_dependents
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint, template_names
from rmctl.controllers.workloads.peers import restarting_peers
from rmctl.controllers.workloads.rollout.fallback import is_fallback_enabled
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin
from rmctl.controllers.workloads.rollout.last_good import GoodVersion, is_startable, read_good_version
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.failover import Role
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import JobReference, job_references, reference_of
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.route import BackendCheck, Route
from rmctl.resources.kinds.template import Template, TemplateSpec
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.labels import uses_label
from rmctl.resources.names import job_key
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.records.saved_results import SavedResults
from rmctl.resources.values import changed

EXITED: Final = "Exited"
"""The reason of a job that serves a port, and has exited with code 0."""
SCHEDULED_PHASES = ("scheduled", "starting", "running", "stopping")
"""Phases in which a job is assigned to a node."""


class Domain(NamedTuple):
    """The failure domains of a node. A `durable` node is not reclaimed by its provider."""

    node: str
    zone: str
    cloud: str
    durable: bool
    pool_spans_clouds: bool = False


@dataclass(frozen=True)
class Peers:
    """The jobs that a bundle's jobs refer to, and their nodes' addresses."""

    jobs: Mapping[str, Sequence[Job]] = field(default_factory=dict)
    """Keyed by bundle name."""
    addresses: Mapping[str, str] = field(default_factory=dict)
    active: Mapping[str, str] = field(default_factory=dict)
    """The active replica of each other bundle, unless it has a backup and has not chosen yet."""


@dataclass(frozen=True)
class BundleView:
    jobs: Sequence[Job] = ()
    templates: Mapping[str, TemplateSpec] = field(default_factory=dict)
    domains: Mapping[str, Domain] = field(default_factory=dict)
    peers: Peers = Peers()
    used_templates: Sequence[Template] = ()
    """The resources that `templates` was read from."""
    change: RolloutOrigin = field(default_factory=RolloutOrigin)
    is_awaited: bool = False
    """Whether a job in another bundle is waiting for this one. Read only with `deleteAfterSeconds`."""
    awaited_entries: frozenset[str] = frozenset()
    """The entries that any bundle awaits as `completed`. Read only during a change, or if a job has failed."""
    left_behind: Sequence[SavedResults] = ()
    """The incomplete copies of the jobs' results. Read only with `deleteAfterSeconds`."""
    data_nodes: Mapping[str, Node] = field(default_factory=dict)
    """The nodes that the replicas are bound to, unless they have been deleted."""
    awaited_nodes: Mapping[str, Node] = field(default_factory=dict)
    """The nodes of the ready jobs that a rollout is waiting for."""
    obstacles: Obstacles = field(default_factory=dict)
    volumes: Mapping[str, Volume] = field(default_factory=dict)
    """The volumes with data that the jobs which share a replica name, unless the data is scoped and was abandoned."""
    routes: Sequence[Route] = ()
    handovers: Handovers = Handovers()  # noqa: RUF009 - frozen
    displaced_routes: frozenset[str] = frozenset()
    port_moves: Mapping[str, PortMove] = field(default_factory=dict)
    """By claim. See `with_checks`."""
    responses: EdgeResponses = field(default_factory=EdgeResponses)
    """Read only if a rollout is in progress or may begin, a route is moving here, or a version has failed requests."""
    check_results: Mapping[str, bool] | None = None
    """Whether the edge can connect, by the ID of the check. None if it is silent or too old."""
    checks: Mapping[str, Mapping[str, BackendCheck]] = field(default_factory=dict)
    """The routes' checks with those results, by claim and job. See `with_checks`."""
    floating_ips: Mapping[str, str | None] = field(default_factory=dict)
    """The IP of each address that the jobs name. None for an Elastic IP."""
    references: Sequence[JobReference] = ()
    """The references from other bundles to this one. Read only if it has a backup."""
    used_role: Role = "primary"
    """The replica that those references resolve to."""
    hearing: Hearing = field(default_factory=Hearing)
    epoch: int = 0
    clock_jump: ClockJump | None = None
    good_version: GoodVersion | None = None
    """Read only if a job has to be created during a rollout, or may have to fall back."""
    can_fall_back: bool = False
    """Whether a fallback is enabled, and `good_version` could start."""
    links: LinkView | None = None

    def checks_of(self, job: str) -> list[BackendCheck]:
        return [checks[job] for checks in self.checks.values() if job in checks]


EMPTY_VIEW = BundleView()


def observe(bundle: Bundle, reader: FleetReader) -> BundleView:
    jobs = tuple(map(summarized, reader.owned(Job, bundle.uid)))
    candidates = (reader.by_name(Template, name, bundle.project) for name in template_names(bundle.spec))
    used = [template for template in candidates if template is not None and not template.deleting]
    if bundle.deleting:
        return changed(EMPTY_VIEW, jobs=jobs, used_templates=used, routes=reader.owned(Route, bundle.uid))
    templates = {template.name: template.spec for template in used}
    names = sorted({job.status.node for job in jobs if job.status.node}) if bundle.spec.resilience_policy else []
    domains = {name: domain for name in names if (domain := _domain(name, reader)) is not None}
    neighbours = _read_peers(bundle, jobs, templates, reader)
    change = observe_change(bundle, used, reader)
    bound = (reader.by_name(Node, data.node) for data in bundle.status.data.values() if data.node)
    data_nodes = {node.name: node for node in bound if node is not None}
    is_awaited, obstacles = _is_awaited(bundle, reader), find_obstacles(bundle, jobs, reader)
    volumes = {volume.name: volume for volume in _read_volumes(bundle, jobs, reader)}
    view = changed(
        EMPTY_VIEW,
        jobs=jobs,
        templates=templates,
        domains=domains,
        peers=neighbours,
        used_templates=used,
        change=change,
        is_awaited=is_awaited,
        left_behind=_read_left_behind(bundle, jobs, reader),
        data_nodes=data_nodes,
        awaited_nodes=_read_awaited_nodes(bundle, jobs, reader),
        obstacles=obstacles,
        volumes=volumes,
        clock_jump=reader.clock_jump,
        good_version=read_good_version(bundle, jobs, reader),
    )
    if view.change.trail is not None or bundle.status.rollout.is_active or any(job.status.verdict for job in jobs):
        view = changed(view, awaited_entries=read_awaited_in(bundle, reader))
    good = view.good_version
    if good is not None and is_fallback_enabled(bundle) and is_startable(good, bundle.project, reader):
        view = changed(view, can_fall_back=True)
    if (
        (routes := reader.owned(Route, bundle.uid))
        or any(job.spec.address for job in jobs)
        or any(bundle.spec.claims())
    ):
        names = sorted(
            set(filter(None, [*(entry.address for entry in bundle.spec.jobs), *(job.spec.address for job in jobs)]))
        )
        ips = {name: address.spec.ip for name in names if (address := reader.by_name(Address, name))}
        view = changed(view, routes=routes, floating_ips=ips, check_results=reader.check_results(find_edge(reader)))
        view = changed(view, handovers=read_handovers(bundle, routes, reader))
        view = changed(view, displaced_routes=read_displaced(bundle, routes, reader))
    is_judged = change.trail is not None or bundle.status.rollout.baselines or bundle.status.has_failed_requests
    if view.handovers.former_jobs or (routes and is_judged):
        view = changed(view, responses=reader.responses(find_edge(reader), [*routes, *view.handovers.incoming]))
    if bundle.spec.replica_count == 2 or (bundle.status.active is not None and has_removed_active_backup(bundle)):
        return _with_replicas(bundle, view, reader)
    return view


def _with_replicas(bundle: Bundle, view: BundleView, reader: FleetReader) -> BundleView:
    users = reader.by_label(Job, uses_label(bundle.name), "true", bundle.project)
    used = [
        (reference, places)
        for user in users
        for key, places in user.spec.peers.items()
        if (reference := reference_of(key)).bundle == bundle.name
    ]
    roles = {key.role for _, places in used for place in places if (key := job_key(place.job))}
    nodes = {job.status.node for job in view.jobs if job.status.node and job.spec.failover_seconds}
    return changed(
        view,
        references=sorted({reference for reference, _ in used}),
        used_role="backup" if roles == {"backup"} else "primary",
        hearing=Hearing.read(nodes, reader),
        epoch=reader.epoch(),
    )


def _read_awaited_nodes(bundle: Bundle, jobs: Sequence[Job], reader: FleetReader) -> dict[str, Node]:
    awaited = {job.name for job in bundle.status.rollout.awaited}
    names = {job.status.node for job in jobs if job.name in awaited and job.status.node and is_ready(job)}
    return {name: node for name in sorted(names) if (node := reader.by_name(Node, name)) is not None}


def _read_volumes(bundle: Bundle, jobs: Sequence[Job], reader: FleetReader) -> Iterator[Volume]:
    for job in (job for job in jobs if job.spec.shares_replica and not job.deleting):
        for mount, name in job.spec.volumes.items():
            volume = reader.by_name(Volume, name, bundle.project)
            if volume is not None and volume.node is not None and volume.is_for(job.claim_on(mount)):
                node = reader.by_name(Node, volume.node)
                if volume.is_persistent or not (node is None or node.status.given_up):
                    yield volume


def _read_left_behind(bundle: Bundle, jobs: Sequence[Job], reader: FleetReader) -> tuple[SavedResults, ...]:
    if bundle.spec.delete_after_seconds is None:
        return ()
    ended = (job for job in jobs if job.status.phase in ("completed", "dropped", "dormant"))
    return tuple(copy for job in ended for copy in reader.list_saved_results(job.uid) if copy.left_behind)


def _is_awaited(bundle: Bundle, reader: FleetReader) -> bool:
    dependents = (
        () if bundle.spec.delete_after_seconds is None else list_dependents(reader, bundle.project, bundle.name)
    )
    dependents = [job for job in dependents if job.spec.after_uids.get(bundle.name, bundle.uid) == bundle.uid]
    return any(job.spec.bundle != bundle.name and awaits_dependencies(job) for job in dependents)


def _read_peers(
    bundle: Bundle, own: Sequence[Job], templates: Mapping[str, TemplateSpec], reader: FleetReader
) -> Peers:
    specs = (*bundle.spec.jobs, *templates.values())
    texts = [text for spec in specs for _, text in spec.texts_with_references()]
    used = set(job_references(texts)) if texts else set()
    # A held or surplus job has an older spec, and a job whose update is pending still runs one.
    used |= {reference_of(key) for job in own for key in (*job.spec.peers, *job.status.kept_references)}
    if not used and not any(entry.routes for entry in bundle.spec.jobs):
        return EMPTY_VIEW.peers
    jobs, active = {bundle.name: own}, {}
    for name in sorted({reference.bundle for reference in used} - {"", bundle.name}):
        jobs[name], other = reader.bundle_jobs(name, bundle.project), reader.by_name(Bundle, name, bundle.project)
        if other is not None and (other.status.active is not None or other.spec.replica_count == 1):
            active[name] = "primary" if other.status.active is None else other.status.active.role
    nodes = {job.status.node for bundle_jobs in jobs.values() for job in bundle_jobs if job.status.node}
    node_resources = (reader.by_name(Node, name) for name in sorted(nodes))
    return Peers(jobs, {node.name: node.status.address or "" for node in node_resources if node is not None}, active)


def _domain(name: str, reader: FleetReader) -> Domain | None:
    node = reader.by_name(Node, name)
    if node is None:
        return None
    pool = reader.by_name(Pool, node.spec.pool)
    spec = None if pool is None else pool.spec
    tier = node.spec.find_tier(spec)
    cloud = "" if tier is None else tier.kind
    durable = not node.spec.is_interruptible(spec)
    spans_clouds = spec is not None and any(other.kind != cloud for other in spec.tiers)
    return Domain(name, node.status.zone or node.spec.zone or "", cloud, durable, spans_clouds)


def ready_of(job: Job) -> Condition | None:
    """Return the job's Ready condition, or None if it describes an older spec.

    After a change that does not restart the instance, the condition stays valid until the job's next reconcile.
    """
    ready = conditions.find(job.status.conditions, "Ready")
    if ready is None or job.status.observed_generation == job.generation:
        return ready
    is_stale = (ready.reason == "Dormant" and job.spec.active) or is_restarting(job)
    return None if is_stale or job.status.run_fingerprint != run_fingerprint(job.spec) else ready


def is_restarting(job: Job) -> bool:
    """Return True if the job has received new peer addresses and has not been reconciled since."""
    is_observed = job.status.observed_generation == job.generation or job.status.phase not in ("starting", "running")
    return not is_observed and bool(restarting_peers(job.spec, job.status.peers))


def is_ready(job: Job) -> bool:
    ready = ready_of(job)
    return ready is not None and ready.status == "True"
