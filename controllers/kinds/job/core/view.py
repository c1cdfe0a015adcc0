"""The state that a job reconcile reads."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.cloud.launch_limits import machine_image
from rmctl.controllers.cloud.supply import NO_SUPPLY, Supply
from rmctl.controllers.fleet.new_routes import list_new_hosts
from rmctl.controllers.fleet.node_loss import fenced, has_machine_ended, is_machine_ending
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.rollout_origin import expects_undo
from rmctl.controllers.fleet.traffic import list_edge_nodes, read_bundle_tags, read_table
from rmctl.controllers.fleet.volumes.image_volumes import list_holding, list_in_bundle
from rmctl.controllers.fleet.volumes.lookup import list_users, needs_durable_node
from rmctl.controllers.fleet.volumes.returning_jobs import find_former_data
from rmctl.controllers.fleet.volumes.undeclared_data import NO_RULE, DataRule, rule_for
from rmctl.controllers.scheduling.placement_requests import SiblingSpec
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.rivals import Rival
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.controllers.scheduling.turn import Turn
from rmctl.controllers.workloads.address_users import read_budget
from rmctl.controllers.workloads.awaited_steps import is_finite_job, read_awaited
from rmctl.controllers.workloads.dependencies import (
    Dependency,
    is_address_used_elsewhere,
    read_dependencies,
    replica_dependencies,
)
from rmctl.controllers.workloads.disruption.policy import (
    Budget,
    co_located,
    is_forced,
    is_protected,
    is_same_group,
    is_serving,
    is_spared,
)
from rmctl.controllers.workloads.predecessors import find_predecessor
from rmctl.controllers.workloads.retry_rules import Proof, explain_final_limit, find_proof
from rmctl.controllers.workloads.rollout.inputs import latest_restart
from rmctl.controllers.workloads.start_needs import find_missing_secret
from rmctl.placement import FleetView
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.job import Job, LastExit, Move
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.undeclared_data import UndeclaredData
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.kinds.node import InstanceDescription, Node, SpareStatus
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.pool import Disconnect, Pool
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.kinds.route import Route
from rmctl.resources.kinds.version_record import VersionRecord
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.labels import USES_OTHERS, uses_label
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.agent_report import Instance, NodeFacts
from rmctl.resources.records.allocation import DRAINING, Allocation, accepts_restarts
from rmctl.resources.records.effect import DISK_FULL, EffectRecord
from rmctl.resources.records.effect_kinds import INSTANCE_STARTS, START_JOB
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.values import IdentityCache, changed

DEFAULT_BUDGET = Budget()
RECONNECT_SECONDS = 10.0
"""Running agents reconnect to a restarted server within this time."""
READY_SOON_PHASES = frozenset({"starting", "running", "stopping", "backoff"})
"""Phases of a job that is likely to be ready soon."""
NEW_INSTANCE_SECONDS = 3600.0


@dataclass(frozen=True)
class NodeState:
    """A node that has or had an instance of the job.

    Once a heartbeat arrives, `silent` and `lost` are false, even if the node's status has not been updated yet.
    """

    name: str
    silent: bool = False
    lost: bool = False
    abandoned: bool = False
    """An operator has abandoned the node, or it is not registered."""
    connected: bool = True
    """The stream to its agent is open and carries heartbeats."""
    silent_since: float | None = None
    address: str = ""
    zone: str = ""
    heard_at: float = 0.0
    """The Unix time of the last heartbeat."""
    machine: str = ""
    """A description of the node's cloud instance while it is starting, or an empty string."""
    failed_machine: str = ""
    """Why the cloud instance failed to start, or did not start in time."""
    terminating_since: float | None = None
    """When termination of the machine was requested."""
    reclaimed: bool = False
    """The provider is terminating the machine, or has done so, without a request from rmctl."""
    is_ending: bool = False
    """The machine is shutting down, for either reason."""
    may_reconnect: bool = False
    """The server has just started, so the agent may be running although it is not connected."""
    instance: InstanceDescription | None = None
    """Set if the node was launched by an elastic tier."""
    created_at: float = 0.0
    spare: SpareStatus | None = None
    awaited_until: float | None = None
    """When a lost cloud instance is due to be terminated. None if it is kept for its data or a job with `hold`."""
    lost_at: float | None = None
    give_up_at: float | None = None
    """When a lost node's finite or protected work is given up."""
    is_launched: bool = False
    has_data: Mapping[str, bool] = field(default_factory=dict)
    """As in `NodeFacts.image_files`."""


@dataclass(frozen=True)
class Sibling:
    """Another job in the same bundle. `untried` means that it is waiting for its first placement attempt."""

    ref: Ref
    job: SiblingSpec
    untried: bool = False
    is_pending: bool = False
    """The job is pending and may be scheduled."""
    serves: bool = True
    """True if the job is ready or is not expected to become ready soon. Either way, there is no need to wait for it."""
    node: str | None = None
    is_moving: bool = False
    """A migration is requested or in progress."""
    data_node: str | None = None
    """The node that holds its volumes."""
    move: Move | None = None
    """Its active move, if any."""
    lacking: frozenset[str] = frozenset()
    """The nodes, other than its current one, that reported this job's program as missing in the last hour."""


@dataclass(frozen=True)
class KeptSpec:
    """The job as it was before its pending change, with its own view."""

    generation: int
    job: Job
    view: JobView
    data_node: str | None = None
    """Where its replica's data was when the spec was kept."""


@dataclass(frozen=True)
class JobView:
    """The inputs to a job's decision. `fleet` is shared: read it only in the write transaction, and never modify it."""

    pool: Pool | None = None
    allocations: Sequence[Allocation] = ()
    instances: Sequence[Instance] = ()
    effects: Mapping[str, EffectRecord] = field(default_factory=dict)
    nodes: Mapping[str, NodeState] = field(default_factory=dict)
    siblings: Sequence[Sibling] = ()
    """For placing, starting and moving the job. Not read if it is being deleted and has no move."""
    sibling_jobs: Sequence[Job] = ()
    """The other jobs of the same owner, for `may_disrupt`. For a node service, read only when a permit is needed."""
    address_users: Sequence[Job] = ()
    """The jobs whose ready lists may contain this job's address: its siblings, and jobs that refer to its bundle."""
    routes: Sequence[Route] = ()
    """The bundle's routes, if the job's entry has any."""
    is_chosen_by_name: bool = False
    """A node of its spread network may still be sending it new connections. Read only if an instance is alive."""
    edge_nodes: Sequence[str] = ()
    """Read only if the job has `edgeOnlyPorts`."""
    expects_undo: bool = False
    """If the version that is being rolled out fails, another one follows by itself. Read only during a hold."""
    address: Address | None = None
    table: Document | None = None
    """For a job of the edge, its proxy's routing table."""
    bundle_tags: Mapping[str, str] = field(default_factory=dict)
    """For a job of the edge, the bundle of each route."""
    new_routes: Sequence[Route] = ()
    """For a job of the edge, the host routes that were created recently."""
    server_started_at: float = 0.0
    awaits_resume: bool = False
    """The server has been restored, and is still paused. Read only if the job has a survivor or a kept spec."""
    budget: Budget = DEFAULT_BUDGET
    awaited_entries: frozenset[str] = frozenset()
    """The entries of the job's bundle that any bundle awaits as `completed`, for `classify`."""
    owner_restarted_at: float | None = None
    kept: KeptSpec | None = None
    """Set while a change is pending, if the job can restart without it."""
    is_superseded: bool = False
    """The rollout has yet to release a newer spec to the job, or has postponed its turn, or the job is surplus."""
    halted_by: str | None = None
    """The display name of the peer that has tried the job's version, and halted the rollout."""
    is_owner_staying: bool = False
    """The job's owner exists, and is not being deleted. Read only if an instance is alive."""
    owner_entries: Sequence[JobEntry] = ()
    """The entries of the job's bundle. Read only if an instance is alive."""
    owner_versions: Sequence[VersionRecord] = ()
    """Read only if an instance is alive."""
    missing_secret: str | None = None
    """An error message if the changed spec needs a secret key that does not exist."""
    absent_secret: str | None = None
    """A secret that lacks a key that the job needs. Read only if a change or a start may be waiting for it."""
    full_node: str | None = None
    """The node that has postponed one of the job's commands because its disk is full."""
    drains: Mapping[str, Drain] = field(default_factory=dict)
    """The drains of the job's nodes."""
    sibling_drains: Mapping[str, Drain] = field(default_factory=dict)
    """The drains of its siblings' nodes. Read only if the job has failover, and is being drained itself."""
    fleet: FleetView = field(default_factory=FleetView)
    scheduling: Scheduling = DEFAULT_SCHEDULING
    unconnected: frozenset[str] = frozenset()
    """Nodes that may be down, because they have not connected since server startup while others in the pool have."""
    agents_expected: bool = False
    """The server has just started, and none of the pool's agents has connected yet."""
    migrations: Sequence[Migration] = ()
    """The job's migrations, oldest first."""
    slots: Sequence[MoveSlot] = ()
    """The move slots that are taken in the pool, and the job's place in their queue. Read only if it has a move."""
    supply: Supply = NO_SUPPLY
    ended_launches: frozenset[str] = frozenset()
    """The nodes in `status.launches` whose instances have ended or are being terminated."""
    interrupted: frozenset[str] = frozenset()
    """The job's nodes that have been reclaimed, or are about to be."""
    urgent: frozenset[str] = frozenset()
    """The interrupted nodes that are certain to be reclaimed. Their jobs do not wait for other moves."""
    abandoned: frozenset[str] = frozenset()
    """The job's migrations whose drains have ended. Any such migration that has not started is aborted."""
    reclaim_times: Mapping[str, float] = field(default_factory=dict)
    """When the provider will reclaim each of the urgent nodes, if its notice says so."""
    evicting: frozenset[str] = frozenset()
    """Nodes whose forced drain has timed out or whose machine is being terminated. Their jobs are evicted."""
    lost_nodes: Mapping[str, Node] = field(default_factory=dict)
    """The lost nodes of the job's pool. Read only while the job may have to be placed after a refused start."""
    waiting_jobs: int = 0
    """The number of jobs in the pool that are waiting for a node."""
    outranked: bool = False
    """The job is pending, and a job ahead of it in the backlog may fit."""
    turn: Turn | None = None
    """The job's standing in its pool's queue. None if the pool has no `queue`, and for a node service."""
    reservations: Sequence[Reservation] = ()
    """The reservations that are held for the job."""
    rivals: Sequence[Rival] = ()
    """The work that is waiting for capacity. Read only while the job may depend on a reservation that will end."""
    lenders: Sequence[str] = ()
    """The uids of the reservations whose idle capacity the job may borrow."""
    protected_until: float | None = None
    """Read only for a preemptible job, but also while it has no instance."""
    dependencies: Sequence[Dependency] = ()
    """The state of each entry in the job's `after`."""
    replica_dependencies: Sequence[tuple[Job, str | None]] = ()
    """The `ready` dependencies that share the replica's node, each paired with the node on which it is ready now."""
    is_placed_early: bool = False
    """The job is placed before its `after` is met, because other jobs cannot start until it has an address."""
    volumes: Mapping[str, Volume | None] = field(default_factory=dict)
    """The volumes that the job names, by stored name. None if a volume does not exist."""
    neighbor_volumes: Sequence[Volume] = ()
    """The co-located jobs' volumes whose node was not chosen by scheduling those jobs, unless they were left behind."""
    needs_durable_node: bool = False
    data_rule: DataRule = NO_RULE
    image_volumes: Sequence[Volume] = ()
    """The volumes for the `VOLUME` paths of its image, and of the co-located jobs' images."""
    awaiting_node: str | None = None
    """A node on which one of those volumes, or the data of a deleted job, is waiting for this or a co-located job."""
    former_data: UndeclaredData | None = None
    """The data of a deleted job with the same name. Read only until the job has run."""
    is_held_for_operation: bool = False
    """An operation, such as a backup or a move, has stopped the users of its volume or of a co-located job's."""
    leaving_volume: Volume | None = None
    """A co-located job's volume that a move is holding. This job will have to follow it."""
    fenced_partners: frozenset[Ref] = frozenset()
    """The co-located jobs that were started with `onDisconnect: stop`. Read only on a lost node."""
    volume_rival: Ref | None = None
    """A job that is being deleted, and may still be writing to one of this job's volumes."""
    predecessor: Job | None = None
    """A job that is going away, and may be this one under its old name."""
    final_limit: str = "it has not been restarted"
    """Why the restart limit is final for this job, or empty. Read only if the job may reach its limit."""
    proof: Proof | None = None
    """Which version of its entry has been ready for a minute. Read only if it keeps trying."""
    essential_peers: Sequence[tuple[Job, JobView]] = ()
    """The bundle's essential jobs on the node where this job's instance ended, each paired with its own view.

    Their instances may have ended too, even if those jobs have not been reconciled yet.
    """

    @property
    def keeps_trying(self) -> bool:
        return not self.final_limit

    def node(self, name: str) -> NodeState:
        return self.nodes.get(name) or NodeState(name, silent=True, lost=True, abandoned=True, connected=False)

    def eviction_time(self, node: str, grace_seconds: float) -> float:
        """Return when a job that stays on the node gets SIGTERM, so that its grace period ends before the machine."""
        if node in self.evicting:
            return -math.inf
        drain = self.drains.get(node)
        if drain is None or not is_forced(drain) or drain.status.ends_at is None:
            return math.inf
        return min(drain.status.ends_at, self.reclaim_times.get(node, math.inf) - grace_seconds)

    def image_of_new_instance(self, name: str, now: float) -> str:
        """Return the machine image of a recently launched cloud instance, or "" for any other node.

        Older instances are excluded because they may have drifted from their image or filled their disk. A spare
        begins to age when it is taken.
        """
        node = self.node(name)
        since = (node.spare and node.spare.taken_at) or node.created_at
        return machine_image(node.instance) if node.instance and now - since < NEW_INSTANCE_SECONDS else ""

    def provisioner(self, pool: Pool) -> Provisioner:
        return Provisioner(pool, self.scheduling, self.supply)

    def instance(self, instance: str) -> Instance | None:
        return next((row for row in self.instances if row.id == instance), None)


EMPTY_VIEW = JobView()
"""Copying it is several times faster than setting each of a new view's fields."""


def observe(job: Job, reader: FleetReader, *, has_kept_spec: bool = False) -> JobView:
    own = _observe_instances(job, reader)
    unconnected, all_unconnected = reader.unconnected_nodes(job.spec.pool)
    siblings = () if job.spec.node_service else _siblings(job, reader)
    if job.spec.image is not None or job.spec.co_locate_with:
        own = _with_volumes(job, own, siblings, reader)
        if job.spec.image is not None and not job.spec.node_service:
            own = changed(own, data_rule=rule_for(job.spec, reader.by_name(Bundle, job.spec.bundle, job.project)))
        if job.spec.persistent_volumes or own.data_rule.keeps_image_volumes:
            own = _with_image_volumes(job, own, reader)
        if not job.status.ever_ran:
            own = _with_former_data(job, own, siblings, reader)
        if any(node.lost for node in own.nodes.values()):
            partners = (other.ref for other in co_located(job, siblings) if fenced(_find_start(other, reader)))
            own = changed(own, fenced_partners=frozenset(partners))
    if not job.status.ever_ran and (predecessor := find_predecessor(job, siblings, reader)) is not None:
        own = changed(own, predecessor=predecessor)
    if job.spec.routed or job.spec.address or job.spec.proxy:
        own = changed(
            own,
            routes=reader.owned(Route, job.owner) if job.spec.routed and job.owner else (),
            edge_nodes=list_edge_nodes(reader) if job.spec.edge_only_ports else (),
            expects_undo=job.status.hold_until is not None and expects_undo(job, reader),
            address=reader.by_name(Address, job.spec.address) if job.spec.address else None,
            table=read_table(job.spec, reader) if job.spec.proxy else None,
            bundle_tags=read_bundle_tags(reader) if job.spec.proxy else {},
            new_routes=list_new_hosts(reader) if job.spec.proxy else (),
        )
    if own.drains and job.spec.failover_seconds is not None:
        own = changed(own, sibling_drains=_read_drains(filter(None, (other.status.node for other in siblings)), reader))
    for allocation in own.allocations:
        if allocation.reserved_until is not None:
            own = changed(own, rivals=reader.rivals(job))
            break
    else:
        own = _with_rivals_if_entering(job, own, reader)
    if job.status.survivor is not None or (has_kept_spec and job.status.restored_generation):
        own = changed(own, awaits_resume=reader.awaits_resume())
    migrations = reader.migrations(job)
    moves = bool(migrations) or job.status.move is not None
    if postponed := [record for record in own.effects.values() if record.error and not record.final]:
        full_node = next((record.target for record in postponed if record.code == DISK_FULL), None)
        own = changed(own, absent_secret=_find_absent_secret(job, reader), full_node=full_node)
    if has_kept_spec or any(row.alive for row in own.instances) or is_protected(job):
        own = _with_owner(job, own, reader, may_start=has_kept_spec or moves or _is_changing(job))
    return changed(
        own,
        sibling_jobs=_siblings(job, reader) if _service_needs_permit(job, own) else siblings,
        address_users=(*siblings, *_users_in_other_bundles(job, own, reader)),
        server_started_at=reader.server_started_at,
        siblings=_summarize(siblings, reader, is_moving=moves) if moves or not job.deleting else (),
        supply=Supply.of(reader, job.spec.pool) if reader.scheduling().clouds else NO_SUPPLY,
        ended_launches=frozenset(
            launch.node for launch in job.status.launches if has_machine_ended(reader.by_name(Node, launch.node))
        ),
        migrations=migrations,
        slots=reader.move_slots(job) if moves else (),
        abandoned=frozenset(_abandoned(migrations, job.status.node, reader)),
        lost_nodes=reader.lost_nodes(job.spec.pool) if _is_refused(job, siblings) else {},
        waiting_jobs=reader.waiting_jobs(job.spec.pool),
        outranked=reader.is_outranked(job),
        turn=None if job.spec.node_service else reader.turn(job),
        scheduling=reader.scheduling(),
        unconnected=frozenset() if all_unconnected else unconnected,
        agents_expected=all_unconnected and reader.now < reader.server_started_at + RECONNECT_SECONDS,
        reservations=reader.reservations_for(job),
        lenders=reader.lenders(job.spec.pool) if job.spec.preemptible else (),
        protected_until=reader.protected_until(job) if job.spec.preemptible else None,
        dependencies=read_dependencies(job, reader) if job.spec.after else (),
        replica_dependencies=[(other, _ready_on(other, reader)) for other in replica_dependencies(job, siblings)],
        is_placed_early=bool(job.spec.after) and _is_placed_early(job, siblings, reader),
        essential_peers=_observe_essential_peers(job, own, siblings, reader),
    )


def _with_rivals_if_entering(job: Job, view: JobView, reader: FleetReader) -> JobView:
    """Without backfill, no nomination shows who gets the capacity after a reservation that the job might outlive."""
    if not (job.spec.ends_if_preempted and job.status.node is None and reader.reservations_for(job)):
        return view
    turn = reader.turn(job)
    return view if turn is not None and turn.policy.backfill else changed(view, rivals=reader.rivals(job))


def _with_volumes(job: Job, view: JobView, siblings: Sequence[Job], reader: FleetReader) -> JobView:
    volumes = {name: reader.by_name(Volume, name, job.project) for name in job.spec.volumes.values()}
    nearby = [
        (volume, other.claim_on(mount))
        for other in co_located(job, siblings)
        for mount, name in other.spec.volumes.items()
        if (volume := reader.by_name(Volume, name, job.project)) is not None and not other.deleting
    ]
    if needs_durable_node((member.spec for member in (job, *co_located(job, siblings))), job.project, reader):
        view = changed(view, needs_durable_node=True)
    undeclared = [volume for other in co_located(job, siblings) for volume in list_holding(other, reader)]
    known = (*filter(None, volumes.values()), *(volume for volume, _ in nearby), *undeclared)
    if any(volume.status.hold and volume.status.operation for volume in known):
        others = (*(volume for volume, _ in nearby), *undeclared)
        leaving = (volume for volume in others if volume.status.hold and volume.status.is_moving)
        view = changed(view, is_held_for_operation=True, leaving_volume=next(leaving, None))
    fixed = [
        volume
        for volume, claim in nearby
        if volume.node and (volume.is_persistent or (volume.was_placed and volume.is_for(claim)))
    ]
    fixed += undeclared
    if not (volumes or fixed):
        return view
    names = sorted({copy.node for volume in (*volumes.values(), *fixed) if volume and (copy := volume.status.current)})
    view = changed(view, nodes={name: node for name in names if (node := _find_node(name, reader))} | dict(view.nodes))
    shared = (Ref("volume", job.spec.volumes[name], job.project) for name in job.spec.bundle_volumes)
    rivals = (user.ref for ref in shared for user in list_users(ref, reader) if user.deleting and user.uid != job.uid)
    neighbors = [volume for volume in fixed if volume.is_persistent or not view.node(volume.node or "").abandoned]
    return changed(view, volumes=volumes, neighbor_volumes=neighbors, volume_rival=next(rivals, None))


def _with_image_volumes(job: Job, view: JobView, reader: FleetReader) -> JobView:
    """After an undo, a co-located job may not exist yet."""
    owners = {job.name, *(f"{job.spec.bundle}.{job.spec.role}.{name}" for name in job.spec.co_locate_with)}
    volumes = [volume for volume in list_in_bundle(job.spec.bundle, job.project, reader) if volume.image_job in owners]
    nodes = (reader.by_name(Node, name) for volume in volumes if (name := volume.awaits_job_on))
    running = (node for node in nodes if node is not None and node.status.phase == "running")
    usable = (n for n in running if job.status.resuming or accepts_restarts(row.reason for row in n.status.no_schedule))
    awaiting = next((node.name for node in usable), None)
    if not volumes:
        return view
    homes = {name: state for volume in volumes if (name := volume.node) and (state := _find_node(name, reader))}
    return changed(view, image_volumes=volumes, awaiting_node=awaiting, nodes=homes | dict(view.nodes))


def _with_former_data(job: Job, view: JobView, siblings: Sequence[Job], reader: FleetReader) -> JobView:
    """A co-located job may be placed first, and so decide the node."""
    own = find_former_data(job, reader)
    others = (find_former_data(other, reader) for other in co_located(job, siblings) if not other.deleting)
    data = own or next(filter(None, others), None)
    if data is None or (node := _find_node(data.node, reader)) is None:
        return view
    return changed(view, former_data=own, awaiting_node=node.name, nodes={node.name: node} | dict(view.nodes))


def _find_start(job: Job, reader: FleetReader) -> EffectRecord | None:
    starts = (record for record in reader.effects(job.uid) if record.kind in INSTANCE_STARTS)
    return next((record for record in starts if record.request["instance"] == job.status.instance_id), None)


def _ready_on(job: Job, reader: FleetReader) -> str | None:
    """Return the node on which the job is ready. Its status alone may predate a reboot that the agent has reported."""
    rows = reader.instances(uid=job.uid) if is_serving(job) else ()
    return next((row.node for row in rows if row.id == job.status.instance_id and row.state == "ready"), None)


def _is_placed_early(job: Job, siblings: Sequence[Job], reader: FleetReader) -> bool:
    gang = (other for other in siblings if job.spec.gang_size is not None and other.spec.entry == job.spec.entry)
    is_needed = any(member.spec.is_placed_early for member in (job, *gang))
    return is_needed or is_address_used_elsewhere(reader, job.project, job.spec)


def _is_changing(job: Job) -> bool:
    status = job.status
    return job.generation != status.observed_generation or status.deferred is not None or status.disruption is not None


def _service_needs_permit(job: Job, view: JobView) -> bool:
    return job.spec.node_service and not job.deleting and bool(view.instances) and _is_changing(job)


def _with_owner(job: Job, view: JobView, reader: FleetReader, *, may_start: bool) -> JobView:
    """Add the owner's disruption budget and restart time, and any missing secret, to the view.

    These determine whether a running instance may be replaced. Evictions also need the budget.
    """
    name = job.spec.bundle
    owner = reader.by_name(NodeService, name) if job.spec.node_service else reader.by_name(Bundle, name, job.project)
    missing = find_missing_secret(job, reader.has_secret) if may_start else ""
    has_held_jobs = isinstance(owner, Bundle) and (owner.status.held or owner.status.surplus)
    if owner is not None and (owner.status.rollout.groups or has_held_jobs):
        view = _with_rollout(job, view, owner, reader)
    links = owner.status.links if isinstance(owner, Bundle) else None
    return changed(
        view,
        budget=read_budget(owner, reader) if may_start or view.drains else Budget.of(owner),
        owner_restarted_at=None if owner is None else latest_restart(owner),
        is_chosen_by_name=links is not None and job.name in links.chosen,
        is_owner_staying=owner is not None and not owner.deleting,
        owner_entries=owner.spec.jobs if isinstance(owner, Bundle) else (),
        owner_versions=() if owner is None else owner.status.versions or (),
        missing_secret=missing or None,
        absent_secret=_find_absent_secret(job, reader) if missing else view.absent_secret,
    )


def _with_rollout(job: Job, view: JobView, owner: Bundle | NodeService, reader: FleetReader) -> JobView:
    if job.name in owner.status.rollout.fallen_back:  # the halt must not hold back its own remedy
        return view
    is_postponed = job.name in owner.status.rollout.postponed
    held = (*owner.status.held, *owner.status.surplus) if isinstance(owner, Bundle) else ()
    return changed(
        view,
        is_superseded=is_postponed or job_display_name(job.name) in held,
        halted_by=_find_halting_peer(job, owner, reader),
    )


def _find_halting_peer(job: Job, owner: Bundle | NodeService, reader: FleetReader) -> str | None:
    """`allAtOnce` is exempt, since its versions must not be left running side by side."""
    halt = owner.status.rollout.halt
    if halt is None or halt.job == job.name or Budget.of(owner).all_at_once:
        return None
    if halt.group == (job.spec.bundle if job.spec.node_service else job.spec.entry):
        return job_display_name(halt.job)
    peer = reader.by_name(Job, halt.job, job.project)
    if peer is None or not is_same_group(job, peer):
        return None
    has_tried = halt.reason == "Failed" or peer.status.deferred is None
    return job_display_name(peer.name) if has_tried else None


def _find_absent_secret(job: Job, reader: FleetReader) -> str | None:
    keys = (where for _, where in job.spec.secret_keys())
    return next((where.secret for where in keys if not reader.has_secret(job.project, where.secret, where.key)), None)


def _observe_instances(job: Job, reader: FleetReader) -> JobView:
    """Read the part of the view that shows whether and why the job's instances have ended."""
    allocations = tuple(reader.allocations(uid=job.uid))
    instances = tuple(reader.instances(uid=job.uid))
    effects = {record.key: record for record in reader.effects(job.uid)}
    names = _node_names(job, allocations, instances, effects)
    nodes = {name: state for name in sorted(names) if (state := _find_node(name, reader)) is not None}
    view = changed(
        EMPTY_VIEW,
        pool=reader.by_name(Pool, job.spec.pool),
        allocations=allocations,
        instances=instances,
        effects=effects,
        nodes=nodes,
        fleet=reader.fleet(),
        awaited_entries=read_awaited(job, reader),
    )
    if _may_reach_limit(job):
        view = changed(view, final_limit=explain_final_limit(job, reader))
    if view.keeps_trying:
        view = changed(view, proof=find_proof(job, reader))
    draining = [name for name in names if _is_draining(name, reader)]
    if draining or any(node.reclaimed or node.terminating_since is not None for node in nodes.values()):
        return _with_departures(job, view, draining, reader)
    return view


def _may_reach_limit(job: Job) -> bool:
    """A limit of 0 is reached without any restart, but is final unless the job says otherwise."""
    return bool(job.status.restarts.at or job.status.retry) or job.spec.states_retry


def _with_departures(job: Job, view: JobView, draining: Sequence[str], reader: FleetReader) -> JobView:
    """Add the nodes that are being drained, reclaimed or terminated."""
    interruptions = _interruptions(draining, reader)
    drains = _read_drains(draining, reader)
    if any(drain.spec.precautionary for drain in drains.values()) and _is_spared(job, reader):
        drains = {name: drain.unforced() if drain.spec.precautionary else drain for name, drain in drains.items()}
    nodes = view.nodes
    ending = (name for name, drain in drains.items() if drain.should_stop_jobs(reader.now))
    terminating = (name for name, node in nodes.items() if node.terminating_since is not None)
    urgent = {name: notice.spec for name, notice in interruptions.items() if notice.spec.kind == "spot-interruption"}
    return changed(
        view,
        interrupted=frozenset(interruptions).union(name for name, node in nodes.items() if node.reclaimed),
        urgent=frozenset(urgent),
        reclaim_times={name: notice.deadline for name, notice in urgent.items() if notice.deadline is not None},
        drains=drains,
        evicting=frozenset((*terminating, *ending)),
    )


def _is_spared(job: Job, reader: FleetReader) -> bool:
    budget = read_budget(reader.by_name(Bundle, job.spec.bundle, job.project), reader)
    return is_spared(job, _siblings(job, reader), budget, reader.now)


def _node_names(
    job: Job, allocations: Sequence[Allocation], instances: Sequence[Instance], effects: Mapping[str, EffectRecord]
) -> set[str]:
    """Return the nodes that may hold an instance of the job, or its volumes."""
    names = {allocation.node for allocation in allocations} | {
        instance.node for instance in instances if instance.alive
    }
    if job.spec.on_disconnect != "replace":
        names |= {record.target for record in effects.values() if record.kind == START_JOB and record.attempts}
    if job.status.undeclared_data is not None:
        names.add(job.status.undeclared_data.node)
    return names.union(filter(None, (job.status.data_node, job.spec.data_node)))


def _siblings(job: Job, reader: FleetReader) -> list[Job]:
    jobs = reader.bundle_jobs(job.spec.bundle, job.project) if job.owner is None else reader.owned(Job, job.owner)
    return [other for other in jobs if other.uid != job.uid]


def _users_in_other_bundles(job: Job, view: JobView, reader: FleetReader) -> list[Job]:
    """Return the jobs in other bundles whose ready lists may contain this job's address.

    Both label lookups are cached, and all jobs share the result of the first.
    """
    listable = not job.spec.node_service and any(row.state == "ready" and row.ports for row in view.instances)
    if not listable or not reader.may_have_label(Job, USES_OTHERS, "true"):
        return []
    users = reader.by_label(Job, uses_label(job.spec.bundle), "true", job.project)
    return [user for user in users if user.spec.bundle != job.spec.bundle]


def _observe_essential_peers(
    job: Job, view: JobView, siblings: Sequence[Job], reader: FleetReader
) -> tuple[tuple[Job, JobView], ...]:
    if job.deleting or not siblings or not (vacated := _vacated_nodes(job, view)):
        return ()
    peers = essentials(other for other in siblings if other.status.node in vacated)
    return tuple((other, _observe_instances(other, reader)) for other in peers)


def essentials(siblings: Iterable[Job]) -> list[Job]:
    """Return the essential siblings whose status is up to date with the bundle's last change or restart.

    A change or restart clears failures, so an older status may show a failure that no longer applies.
    """
    essential = [job for job in siblings if job.spec.requirements.essential]
    current = [job for job in essential if job.status.history_generation >= job.spec.history_generation]
    return [job for job in current if not (job.deleting or job.status.cancellation)]


def _vacated_nodes(job: Job, view: JobView) -> set[str]:
    """Return the nodes that were lost, or that the job was forced to leave. Ordinary exits are not included."""
    nodes = {name for name, node in view.nodes.items() if node.lost} | view.evicting
    if any(row.alive and row.node not in nodes for row in view.instances):
        return set()
    exits = [*map(LastExit.of, view.instances), job.status.last_exit]
    return nodes | {last.node for last in exits if last is not None and last.cause != "exited"}


def _has_pending_move(job: Job, reader: FleetReader) -> bool:
    """Return True if the job has a migration that it has not finished."""
    move = job.status.move
    ended = () if move is None or not move.is_finished else (move.migration, *move.refused)
    unfinished = (
        migration
        for migration in reader.migrations(job)
        if not migration.status.is_finished and migration.name not in ended
    )
    return job.status.migration is not None or any(unfinished)


def _is_draining(name: str, reader: FleetReader) -> bool:
    """Return True if a drain or an interruption has cordoned the node."""
    node = reader.fleet().node(name)
    return node is not None and DRAINING in node.no_schedule


def _read_drains(nodes: Iterable[str], reader: FleetReader) -> dict[str, Drain]:
    """Return the drains that still cordon these nodes."""
    draining = (name for name in nodes if _is_draining(name, reader))
    return {name: drain for name in draining if (drain := reader.by_name(Drain, name)) is not None}


def _abandoned(migrations: Iterable[Migration], node: str | None, reader: FleetReader) -> Iterator[str]:
    """Yield the migrations that were created by a drain of this node that has since ended."""
    for migration in migrations:
        uid = migration.labels.get(DRAIN_LABEL)
        if uid is not None and node is not None and not migration.status.is_finished:
            drain = reader.by_name(Drain, node)
            if drain is None or drain.uid != uid or not drain.is_active:
                yield migration.name


def _is_refused(job: Job, siblings: Sequence[Job]) -> bool:
    """A gang's leader also acts on the refusals of the other members."""
    members = siblings if job.spec.gang_size else ()
    return job.status.phase != "running" and any(each.status.refusals for each in (job, *members))


def _interruptions(names: Iterable[str], reader: FleetReader) -> dict[str, Interruption]:
    notices = {name: reader.by_name(Interruption, name) for name in names}
    return {name: notice for name, notice in notices.items() if notice is not None and notice.is_active}


def _find_node(name: str, reader: FleetReader) -> NodeState | None:
    node = reader.by_name(Node, name)
    just_started = reader.now < reader.server_started_at + RECONNECT_SECONDS
    if node is None:
        return None
    state = node_state(node, reader.facts(name), just_started=just_started)
    if not state.lost or (lost_at := node.status.lost_at) is None:
        return state
    awaited_until = _awaited_until(node, reader)
    give_up_at = earliest((_give_up_at(node, lost_at, reader), awaited_until))
    return changed(state, lost_at=lost_at, awaited_until=awaited_until, give_up_at=give_up_at)


def _give_up_at(node: Node, lost_at: float, reader: FleetReader) -> float:
    """Whatever has delayed the node's loss delays this too, and its agent gets time to reach a restarted server."""
    pool = reader.by_name(Pool, node.spec.pool)
    timeouts = Disconnect() if pool is None else pool.spec.disconnect
    extra_seconds = timeouts.give_up_after_seconds - timeouts.lost_seconds
    if not extra_seconds or is_machine_ending(node):
        return lost_at
    return max(lost_at + extra_seconds, reader.server_started_at + timeouts.lost_seconds)


def _awaited_until(node: Node, reader: FleetReader) -> float | None:
    if node.spec.provider == "agent" or node.status.lost_at is None or reader.data_on(node.name):
        return None
    allocations = reader.allocations(node=node.name)
    owners = (reader.find(allocation.owner) for allocation in allocations if not allocation.service)
    jobs = [owner for owner in owners if isinstance(owner, Job)]
    if any(job.spec.on_disconnect == "hold" for job in jobs):
        return None
    lost_at = node.status.lost_at
    due = lost_at + reader.scheduling().keep_lost_seconds
    if not node.status.unlisted:
        return due
    # The listing may be wrong, so it must not cut short the wait for work that cannot simply start again.
    if any(job.status.protection or is_finite_job(job, reader) for job in jobs):
        return min(due, _give_up_at(node, lost_at, reader))
    return lost_at


def node_state(node: Node, facts: NodeFacts | None, *, just_started: bool = False) -> NodeState:
    status = node.status
    connected = facts is not None and facts.connected
    silent = status.is_still_unresponsive(facts)
    return NodeState(
        name=node.name,
        silent=silent,
        lost=silent and status.phase == "lost",
        abandoned=status.given_up,
        is_launched=node.spec.provider != "agent",
        has_data={} if facts is None else facts.image_files,
        connected=connected and not silent,
        silent_since=status.silent_since,
        address=status.address or "",
        zone=status.zone or "",
        heard_at=0.0 if facts is None else facts.last_heartbeat,
        machine=_describe_instance(node) if facts is None else "",
        failed_machine="" if facts is not None or status.machine is None else status.machine.problem,
        terminating_since=None if status.terminate is None else status.terminate.issued_at,
        reclaimed=status.reclaimed,
        is_ending=status.is_shutting_down,
        may_reconnect=just_started and not silent,
        instance=node.spec.instance,
        created_at=node.created_at,
        spare=status.spare,
    )


def _describe_instance(node: Node) -> str:
    """Describe the instance, such as `m5.large on aws in eu-west-1a`. Empty for a self-registered machine."""
    spec = node.spec
    if spec.provider == "agent":
        return ""
    location = spec.zone or spec.subnet or spec.region
    return f"{spec.instance_type or 'an instance'} on {spec.provider}" + (f" in {location}" if location else "")


def _summarize(siblings: Sequence[Job], reader: FleetReader, *, is_moving: bool) -> Sequence[Sibling]:
    summaries = [*map(_sibling, siblings)]
    for index, job in enumerate(siblings):
        if is_moving and _has_pending_move(job, reader):
            summaries[index] = changed(summaries[index], is_moving=True)
        if job.status.refusals:
            nodes = frozenset(refusal.node for refusal in job.status.recent_refusals(reader.now))
            summaries[index] = changed(summaries[index], lacking=nodes - {job.status.node})
    return summaries


@IdentityCache  # every member of a bundle sees the same versions of the others
def _sibling(job: Job) -> Sibling:
    status = job.status
    is_pending = (
        status.phase == "pending"
        and job.spec.active
        and not (job.spec.placing_stopped or job.deleting or status.verdict or job.is_held_back)
    )
    planned = status.plans or conditions.find(status.conditions, "Unschedulable") is not None
    ready = conditions.find(status.conditions, "Ready")
    untried = is_pending and not planned
    is_expected_soon = job.spec.active and (untried or status.phase in READY_SOON_PHASES)
    return Sibling(
        job.ref,
        SiblingSpec.of(job),
        untried=untried,
        is_pending=is_pending,
        serves=not is_expected_soon or (ready is not None and ready.status == "True"),
        node=status.node,
        data_node=job.data_node,
        move=None if status.move is None or status.move.is_finished else status.move,
    )
