"""What the fleet's controllers may read in addition to resources."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from rmctl.controllers.current_catalogs import current_catalogs
from rmctl.controllers.expansion import BUNDLE_LABEL
from rmctl.controllers.fleet.pool_nodes import PoolNodes
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.node_loss import Silence
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.runtime.reader import Reader
from rmctl.placement import FleetView
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration
from rmctl.resources.kinds.node import Node, NoSchedule
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.kinds.template import Template
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.machine import SoldOut, TierCost
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.records.problem import Problem
from rmctl.resources.tier_catalog import TierCatalog
from rmctl.store import effects, nodes
from rmctl.store.capacity import device_bookings, ledger, machines, move_slots, volumes
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from rmctl.store.specs import generations


class FleetReader(Reader):
    """The fleet view is at least as new as the transaction."""

    def __init__(self, tx: Tx, fleet: Fleet, server_started_at: float) -> None:
        super().__init__(tx, server_started_at)
        self._fleet = fleet

    def bundle_jobs(self, bundle: str, project: str) -> Sequence[Job]:
        return self.by_label(Job, BUNDLE_LABEL, bundle, project)

    def migrations(self, job: Job) -> Sequence[Migration]:
        """Oldest first."""
        migrations = self.by_label(Migration, JOB_UID_LABEL, job.uid, job.project)
        return sorted(migrations, key=lambda migration: (migration.created_at, migration.name))

    def pinned_images(self, uid: str, preferred: int | None) -> Sequence[ImagePin]:
        """The image digests in an owner's history: first those of the `preferred` generation, then the newest."""
        return generations.pinned_images(self._tx, uid, preferred)

    def allocations(
        self, *, uid: str | None = None, node: str | None = None, pool: str | None = None
    ) -> Sequence[Allocation]:
        return ledger.list_allocations(self._tx, uid=uid, node=node, pool=pool)

    def claimed_milli(self, pool: str) -> int:
        """The thousandths of a vCPU that are claimed on the nodes of the pool."""
        return ledger.rollup(self._tx, pool).get("vcpu", (0, 0))[1]

    def instances(self, *, uid: str | None = None, node: str | None = None) -> Sequence[Instance]:
        return nodes.list_instances(self._tx, uid=uid, node=node)

    def jobs_with_volumes_on(self, node: str) -> Sequence[Job]:
        """Includes stopped jobs. This scans all jobs."""
        return volumes.list_jobs_on(self._tx, node)

    def facts(self, node: str) -> NodeFacts | None:
        return nodes.facts(self._tx, node)

    def devices(self, node: str) -> Sequence[Device]:
        """The devices as placement has them, in the order in which the node lists them."""
        return device_bookings.devices_of(self._tx, node)

    def refusals(self, node: str, since: float) -> Sequence[EffectRecord]:
        """Starts that the node refused since then (unix seconds), oldest first, without those with an invalid spec."""
        return effects.refused_starts(self._tx, node, since)

    def ended_at_once(self, node: str, since: float, within: float) -> Sequence[Instance]:
        """Instances that ended by themselves since then, within so many seconds of their start, and never ready."""
        return nodes.ended_at_once(self._tx, node, since, within)

    def blocks(self, node: str) -> Sequence[NoSchedule]:
        """The reasons why a node takes no new jobs."""
        rows = ledger.block_rows(self._tx, node)
        return tuple(NoSchedule(reason=row.reason, by=row.cause, since=row.since) for row in rows)

    def nodes(self, pool: str | None) -> Sequence[Node]:
        """The nodes of a pool, or of all pools."""
        return self._nodes().list_all(pool)

    def _nodes(self) -> PoolNodes:
        if self._tx.writable:  # the fleet view shows the same transaction
            return self._fleet.nodes
        return PoolNodes(self.list_all(Node))

    def silence_around(self, node: Node) -> Silence:
        """The other nodes of its pool that count towards a mass failure."""
        return self._nodes().silence_around(node, self.now)

    def waiting_jobs(self, pool: str) -> int:
        """Jobs of the pool that wait for a place."""
        return self._fleet.backlog(pool).job_count

    def is_outranked(self, job: Job) -> bool:
        """Whether a pending job ahead of this one may fit. Previews ignore the backlog."""
        return self._tx.writable and self._fleet.backlog(job.spec.pool).is_outranked(job.uid)

    def unheard_nodes(self, pool: str) -> tuple[frozenset[str], bool]:
        """Open nodes whose agents have not connected since the server started, and whether those are all open nodes."""
        return self._fleet.unheard_nodes(pool)

    def line(self, pool: str, own: Ref) -> Sequence[Reservation]:
        """The waiting reservations of the pool, oldest first, without those that are paused, except `own`."""
        return tuple(one for one in self._fleet.line(pool) if PAUSED not in one.annotations or one.ref == own)

    def move_slots(self, job: Job) -> Sequence[MoveSlot]:
        """The jobs of the same pool, and of the same bundle, that move or wait for their turn."""
        return move_slots.around(self._tx, job.spec.pool, job.project, job.spec.bundle)

    def preempting(self, pool: str) -> Sequence[Reservation]:
        """The reservations of the pool that ask others to make room for them, the oldest first."""
        return self._fleet.preempting(pool)

    def catalogs(self, pool: str) -> Mapping[str, TierCatalog]:
        """What the providers last reported about the pool's elastic tiers, by tier name."""
        return current_catalogs(self._tx, pool, self.scheduling())

    def sold_out(self, pool: str) -> Sequence[SoldOut]:
        """Places that have no machine of some type at the moment."""
        return machines.sold_out_places(self._tx, pool)

    def images_of(self, templates: Collection[str]) -> frozenset[str]:
        """The images of the templates with these names, in all projects."""
        stored = self.list_all(Template) if templates else ()
        return frozenset(image for one in stored if one.name in templates for image in one.spec.all_images)

    def spent(self, pool: str) -> float:
        """The price per hour of the machines that were ordered for the pool."""
        return machines.spent(self._tx, pool)

    def costs(self, pool: str) -> Mapping[str, TierCost]:
        """The same by tier."""
        return machines.costs(self._tx, pool)

    def problems(self, project: str | None) -> Sequence[Problem]:
        """The problems of a project, or of all resources, the oldest first."""
        return self._fleet.status_index.read(self._tx).alertable(project)

    def scheduling(self) -> Scheduling:
        """The placement settings of the server."""
        return self._fleet.scheduling

    def fleet(self) -> FleetView:
        """The shared view, which `Facts.seen` identifies for a replay."""
        return self._fleet.view
