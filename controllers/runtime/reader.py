"""Reads one snapshot of the store, and the fleet view, for `observe`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from rmctl.controllers.current_catalogs import current_catalogs
from rmctl.controllers.node_loss import Silence
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.runtime.fleet import Fleet
from rmctl.controllers.runtime.pool_nodes import PoolNodes
from rmctl.placement import FleetView
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, NoSchedule
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.machine import SoldOut, TierCost
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.records.origin import Origin
from rmctl.resources.records.problem import Problem
from rmctl.resources.resource import Resource
from rmctl.resources.tier_catalog import TierCatalog
from rmctl.store import effects, nodes, resources
from rmctl.store.auth import secrets
from rmctl.store.capacity import device_bookings, ledger, machines, move_slots, volumes
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from rmctl.store.specs import generations


class SnapshotReader:
    """The `Reader` of passes. It is valid as long as its transaction."""

    def __init__(self, tx: Tx, fleet: Fleet, server_started_at: float) -> None:
        self.now = tx.now
        self.server_started_at = server_started_at
        self._tx = tx
        self._fleet = fleet

    def find(self, ref: Ref) -> Resource[Any, Any] | None:
        return resources.find(self._tx, ref)

    def owned(self, uid: str, kind: str | None = None) -> Sequence[Resource[Any, Any]]:
        return tuple(r for r in resources.children(self._tx, uid) if kind is None or r.ref.kind == kind)

    def by_label(self, kind: str, key: str, value: str, project: str | None = None) -> Sequence[Resource[Any, Any]]:
        return resources.labelled(self._tx, kind, key, value, project)

    def origin(self, resource: Resource[Any, Any]) -> Origin:
        return generations.origin(self._tx, resource)

    def pinned_images(self, uid: str, preferred: int | None) -> Sequence[ImagePin]:
        return generations.pinned_images(self._tx, uid, preferred)

    def allocations(
        self, *, uid: str | None = None, node: str | None = None, pool: str | None = None
    ) -> Sequence[Allocation]:
        return ledger.list_allocations(self._tx, uid=uid, node=node, pool=pool)

    def has_secret(self, project: str, name: str, key: str) -> bool:
        return secrets.contains(self._tx, project, name, key)

    def claimed_milli(self, pool: str) -> int:
        return ledger.rollup(self._tx, pool).get("vcpu", (0, 0))[1]

    def instances(self, *, uid: str | None = None, node: str | None = None) -> Sequence[Instance]:
        return nodes.list_instances(self._tx, uid=uid, node=node)

    def jobs_with_volumes_on(self, node: str) -> Sequence[Job]:
        return volumes.list_jobs_on(self._tx, node)

    def facts(self, node: str) -> NodeFacts | None:
        return nodes.facts(self._tx, node)

    def devices(self, node: str) -> Sequence[Device]:
        return device_bookings.devices_of(self._tx, node)

    def effects(self, uid: str) -> Sequence[EffectRecord]:
        return effects.list_of(self._tx, uid)

    def refusals(self, node: str, since: float) -> Sequence[EffectRecord]:
        return effects.refused_starts(self._tx, node, since)

    def ended_at_once(self, node: str, since: float, within: float) -> Sequence[Instance]:
        return nodes.ended_at_once(self._tx, node, since, within)

    def blocks(self, node: str) -> Sequence[NoSchedule]:
        rows = ledger.block_rows(self._tx, node)
        return tuple(NoSchedule(reason=row.reason, by=row.cause, since=row.since) for row in rows)

    def nodes(self, pool: str | None) -> Sequence[Resource[Any, Any]]:
        return self._nodes().list_all(pool)

    def _nodes(self) -> PoolNodes:
        if self._tx.writable:  # the fleet view shows the same transaction
            return self._fleet.nodes
        return PoolNodes(node for node in resources.list_all(self._tx, "node") if isinstance(node, Node))

    def node_services(self) -> Sequence[NodeService]:
        return tuple(one for one in resources.list_all(self._tx, "node-service") if isinstance(one, NodeService))

    def silence_around(self, node: Node) -> Silence:
        return self._nodes().silence_around(node, self.now)

    def waiting_jobs(self, pool: str) -> int:
        return self._fleet.waiting(pool).job_count

    def unheard_nodes(self, pool: str) -> tuple[frozenset[str], bool]:
        return self._fleet.unheard_nodes(pool)

    def line(self, pool: str, own: Ref) -> Sequence[Resource[Any, Any]]:
        return tuple(one for one in self._fleet.line(pool) if PAUSED not in one.annotations or one.ref == own)

    def move_slots(self, job: Job) -> Sequence[MoveSlot]:
        return move_slots.around(self._tx, job.spec.pool, job.project, job.spec.bundle)

    def preempting(self, pool: str) -> Sequence[Resource[Any, Any]]:
        return self._fleet.preempting(pool)

    def catalogs(self, pool: str) -> Mapping[str, TierCatalog]:
        return current_catalogs(self._tx, pool, self.scheduling())

    def sold_out(self, pool: str) -> Sequence[SoldOut]:
        return machines.sold_out_places(self._tx, pool)

    def images_of(self, templates: Collection[str]) -> frozenset[str]:
        found = resources.list_all(self._tx, "template") if templates else ()
        return frozenset(image for one in found if one.name in templates for image in one.spec.all_images)

    def spent(self, pool: str) -> float:
        return machines.spent(self._tx, pool)

    def costs(self, pool: str) -> Mapping[str, TierCost]:
        return machines.costs(self._tx, pool)

    def problems(self, project: str | None) -> Sequence[Problem]:
        return self._fleet.problems.list(self._tx, project)

    def scheduling(self) -> Scheduling:
        return self._fleet.scheduling

    def fleet(self) -> FleetView:
        return self._fleet.view
