"""The fleet as the placer sees it, kept up to date with every commit."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from rmctl.controllers.fleet.backlog import Backlog, Pending
from rmctl.controllers.fleet.pool_nodes import PoolNodes
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.placement_settings import PLAIN, Scheduling
from rmctl.placement import Amounts, Atom, Claim, FleetView, NodeDevices, NodeView, Spare, node_devices
from rmctl.placement.filters import DEDICATED, accepts_some_tenant
from rmctl.placement.services import Service
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.node_service import Needs, NodeService, NodeServiceSpec, owner_on
from rmctl.resources.kinds.pool import Pool, PoolSpec
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import UNUSABLE, Allocation
from rmctl.resources.records.machine import NewMachine
from rmctl.store import changes, nodes, resource_rows, resources
from rmctl.store.capacity import device_bookings, ledger, placement_log
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import (
    BlocksChanged,
    CatalogChanged,
    DevicesSet,
    JobOutranked,
    NodeReported,
    Released,
    Reserved,
    ResourceDeleted,
    ResourceWritten,
    RoomSet,
)
from rmctl.store.store import Store

FOLLOWED = frozenset(
    {ResourceWritten, ResourceDeleted, Reserved, Released, RoomSet, DevicesSet, BlocksChanged, NodeReported}
) | {CatalogChanged, JobOutranked}
"""The notes that change the view."""


class Fleet:
    """Holds the shared fleet view, on which passes plan, and which jobs and reservations wait in each pool.

    The view follows each write within its transaction, so that a pass plans on what the passes before it have claimed.
    Everything is read and changed under the lock `store.publishing`, which the writer holds during a transaction: a
    snapshot opened under the lock shows the same state as the view.
    """

    def __init__(self, store: Store, scheduling: Scheduling = PLAIN) -> None:
        self.scheduling = scheduling
        self.status_index = StatusIndex()
        self._store = store
        self._clear()

    def _clear(self) -> None:
        self.view = FleetView()
        self.nodes = PoolNodes()
        self._rooms: dict[str, dict[str, tuple[int, int]]] = {}
        self._facts: dict[str, NodeFacts] = {}
        self._unheard: set[str] = set()
        """Nodes whose agents have not connected since the server started."""
        self._unheard_of: dict[str, tuple[frozenset[str], bool]] = {}
        """By pool, the answer of `unheard_nodes` until a node changes: each pass of a job asks."""
        self._blocks: dict[str, tuple[str, ...]] = {}
        self._boards: dict[str, NodeDevices | None] = {}
        self._pools: dict[str, PoolSpec] = {}
        self._tiers: dict[str, dict[str, str]] = {}
        self._homes: dict[str, str] = {}
        """By pool, the tier of nodes without one."""
        self._revision = 0
        self._placements = 0
        self.backlogs: dict[str, Backlog] = {}
        """By pool."""
        self._services: dict[str, tuple[NodeServiceSpec, Needs]] = {}
        """By name, the node services whose pass has found out what they need."""
        self._preempting: dict[str, Reservation] = {}
        """By uid, the reservations that ask others to make room for them."""
        self.touched: set[tuple[str, str]] = set()
        """Pools and nodes, as (kind, name), whose totals have changed since their last refresh."""

    def hydrate(self) -> None:
        """Load the whole store once, then follow its writes."""
        with self._store.publishing:
            with self._store.read_followed() as tx:
                self._load(tx)
            self._store.add_follower(self)
            self._store.subscribe(self.status_index.on_commit)

    def reload(self, tx: Tx) -> None:
        """Load the store again. Nodes that were heard stay so, and jobs that wait look for a place again."""
        heard = self._facts.keys() - self._unheard
        self._clear()
        self._load(tx)
        self._unheard -= heard
        self.touched.update(("node", name) for name in self.nodes.by_name)

    @contextmanager
    def planning(self) -> Iterator[None]:
        """Keep the view as it is: no transaction runs meanwhile."""
        with self._store.publishing:
            yield

    def unheard_nodes(self, pool: str) -> tuple[frozenset[str], bool]:
        """Open nodes whose agents have not connected since the server started, and whether those are all open nodes."""
        if pool not in self._unheard_of:
            self._unheard_of[pool] = self._find_unheard(pool)
        return self._unheard_of[pool]

    def _find_unheard(self, pool: str) -> tuple[frozenset[str], bool]:
        known = self.nodes.by_name
        unheard = (known[name] for name in self._unheard if name in known and not self._blocks.get(name))
        names = frozenset(node.name for node in unheard if node.spec.pool == pool)
        if not names:
            return names, False
        others = (node for name, node in known.items() if node.spec.pool == pool and name not in self._unheard)
        return names, all(self._blocks.get(node.name) for node in others)

    def seen(self) -> Document:
        """The state of the view for a replay: the newest revision and placement entry that it shows."""
        return {"revision": self._revision, "placements": self._placements}

    def backlog(self, pool: str) -> Backlog:
        if pool not in self.backlogs:
            refuses = any(plugin.filters or plugin.pickers or plugin.admit for plugin in self.scheduling.plugins)
            self.backlogs[pool] = Backlog(self.view, by_name=refuses)
        return self.backlogs[pool]

    def scratch(self) -> FleetView:
        """A copy of the view as it is now."""
        with self.planning():
            return self.view.copy()

    def line(self, pool: str) -> tuple[Reservation, ...]:
        """Reservations of the pool that wait, the oldest first."""
        found = [one for one in self.backlog(pool) if isinstance(one, Reservation)]
        return tuple(
            sorted(found, key=lambda one: (one.status.waiting_since or one.created_at, one.created_at, one.uid))
        )

    def preempting(self, pool: str) -> tuple[Reservation, ...]:
        """Reservations of the pool that ask others to make room for them, the oldest first."""
        found = (one for one in self._preempting.values() if one.spec.pool == pool)
        return tuple(sorted(found, key=lambda one: (one.created_at, one.uid)))

    def _load(self, tx: Tx) -> None:
        self._revision, self._placements = changes.head(tx), placement_log.head(tx)
        for pool in resources.list_all(tx, "pool"):
            assert isinstance(pool, Pool)
            self._pool(pool)
        for service in resources.list_all(tx, "node-service"):
            assert isinstance(service, NodeService)
            self._service(service)
        self._rooms = ledger.all_rooms(tx)
        self._blocks = ledger.all_blocks(tx)
        self._boards = {node: board_of(found) for node, found in device_bookings.all_devices(tx).items()}
        self._facts = {facts.node: facts for facts in nodes.all_facts(tx)}
        self._unheard = {name for name, facts in self._facts.items() if not facts.connected}
        for allocation in ledger.list_allocations(tx):  # first: each node then adds up its claims once
            self.view.put_claim(claim_of(allocation))
        for node in resources.list_all(tx, "node"):
            assert isinstance(node, Node)
            self.nodes.put(node)
            self._show(node.name)
        for job in (*resource_rows.list_pending(tx, "job"), *resources.list_all(tx, "reservation")):
            assert isinstance(job, Job | Reservation)
            self._job(job)
        for backlog in self.backlogs.values():
            backlog.unblock()

    def follow(self, notes: Sequence[object]) -> None:
        released = []
        for note in [note for note in notes if type(note) in FOLLOWED]:
            match note:
                case ResourceWritten(resource=resource):
                    self._revision = max(self._revision, resource.resource_version)
                    self._written(resource)
                case ResourceDeleted(resource=resource, revision=revision):
                    self._revision = max(self._revision, revision)
                    self._forget(resource)
                case Reserved(allocation=allocation):
                    self._placements = max(self._placements, note.number)
                    self.view.put_claim(claim_of(allocation))
                    self._touch(allocation)
                case Released(allocation=allocation):
                    self._placements = max(self._placements, note.number)
                    self.view.drop_claim(allocation.id)
                    self._touch(allocation)
                    released.append(allocation)
                case RoomSet(node=name, room=room):
                    self._rooms[name] = room
                    self._show(name)
                case DevicesSet(node=name, devices=devices):
                    self._placements = max(self._placements, note.number)
                    self._boards[name] = board_of(devices)
                    self.touched.add(("node", name))
                    self._show(name)
                case BlocksChanged(node=name, reasons=reasons):
                    self._blocks[name] = reasons
                    self.touched.add(("node", name))
                    self._show(name)
                case NodeReported(facts=facts):
                    self._facts[facts.node] = facts
                    self._unheard.discard(facts.node)
                    self._show(facts.node)
                case CatalogChanged(pool=pool):
                    self.backlog(pool).unblock()
                case JobOutranked(pool=pool, uid=uid):
                    self.backlog(pool).defer(uid)
                case _:
                    pass
        for allocation in released:  # last, so that it also counts for a job that these notes have made pending
            self.backlog(allocation.pool).unblock(allocation)

    def _written(self, resource: Any) -> None:
        match resource:
            case Node():
                self.nodes.put(resource)
                self._show(resource.name)
            case Pool():
                self._pool(resource)
            case NodeService():
                self._service(resource)
            case Job() | Reservation():
                self._job(resource)
            case _:
                pass

    def _pool(self, pool: Pool) -> None:
        """Only a changed spec counts as a gain of capacity, not the figures in the status."""
        if self._pools.get(pool.name) != pool.spec:
            self._pools[pool.name] = pool.spec
            self._tiers[pool.name] = {tier.name: tier.kind for tier in pool.spec.tiers}
            fixed = pool.spec.fixed_tier
            self._homes[pool.name] = "" if fixed is None else fixed.name
            self.backlog(pool.name).unblock()
            for node in self.nodes.list_all(pool.name):
                self.touched.add(("node", node.name))
                self._show(node.name)

    def _service(self, service: NodeService) -> None:
        """Keep capacity free for a service, on its nodes and on machines to come."""
        needs = None if service.deleting else service.status.needs
        if needs is not None and self._services.get(service.name) != (service.spec, needs):
            self._services[service.name] = service.spec, needs
        elif needs is None and service.name in self._services:
            del self._services[service.name]
        else:
            return
        self.view.put_services(service_of(name, spec, needs) for name, (spec, needs) in sorted(self._services.items()))
        for pool in self._pools if service.spec.pool is None else (service.spec.pool,):
            self.backlog(pool).unblock()

    def _job(self, job: Pending) -> None:
        placed = job.status.node if isinstance(job, Job) else job.status.allocations
        own = self.backlog(job.spec.pool) if job.status.phase == "pending" and not (job.deleting or placed) else None
        for backlog in list(self.backlogs.values()):
            if backlog is own:
                backlog.put(job)
            else:
                backlog.drop(job.uid)
        if isinstance(job, Reservation):
            self._preempting.pop(job.uid, None)
            if job.status.victims and not job.awaits_jobs and not job.deleting:
                self._preempting[job.uid] = job
        self.touched.add(("pool", job.spec.pool))

    def _forget(self, gone: Any) -> None:
        match gone:
            case Node():
                self.nodes.drop(gone.name)
                self._unheard_of.clear()
                self._rooms.pop(gone.name, None)
                self._facts.pop(gone.name, None)
                self._unheard.discard(gone.name)
                self._blocks.pop(gone.name, None)
                self._boards.pop(gone.name, None)
                self.view.remove_node(gone.name)
                self.touched.add(("pool", gone.spec.pool))
                if gone.spec.provider != "agent":  # another machine may be ordered instead
                    self.backlog(gone.spec.pool).unblock()
            case Pool():
                self._pools.pop(gone.name, None)
            case NodeService() if gone.name in self._services:
                self._service(gone)
            case Job() | Reservation():
                self.backlog(gone.spec.pool).drop(gone.uid)
                self._preempting.pop(gone.uid, None)
                self.touched.add(("pool", gone.spec.pool))
            case _:
                pass

    def _touch(self, allocation: Allocation) -> None:
        self.touched.update({("pool", allocation.pool), ("node", allocation.node)})

    def _show(self, name: str) -> None:
        self._unheard_of.clear()
        node = self.nodes.by_name.get(name)
        if node is None:
            return
        seen_node = self._view_of(node)
        before = self.view.node(name)
        self.view.put_node(seen_node)
        after = self.view.node(name)
        if before != after:
            self.touched.add(("pool", node.spec.pool))
            opened = before is None or after is None or not less_open(before, after)
            if opened or (self._services and _is_usable(after) and not _is_usable(before)):
                self.backlog(node.spec.pool).unblock()

    def _view_of(self, node: Node) -> NodeView:
        room = self._rooms.get(node.name, {})
        facts = self._facts.get(node.name)
        blocks = self._blocks.get(node.name, ())
        tiers = self._tiers.get(node.spec.pool, {})
        tier = node.spec.tier or self._homes.get(node.spec.pool, "")
        return NodeView(
            name=node.name,
            pool=node.spec.pool,
            tier=tier,
            zone=node.status.zone or node.spec.zone or (facts.inventory.zone if facts else ""),
            cloud=tiers.get(tier, ""),
            booted=facts is not None,
            labels={
                key: (value, "system" if key.startswith("rmctl/") else "person") for key, value in node.labels.items()
            },
            no_schedule=blocks if room else tuple(dict.fromkeys((*blocks, "no inventory"))),
            capacity=Amounts(*(room.get(resource, (0, 0))[1] for resource in ("vcpu", "cores", "memory"))),
            images=frozenset(facts.inventory.images) if facts else frozenset(),
            board=self._boards.get(node.name),
            spare=spare_of(node.spec, node.status),
        )


def service_of(name: str, spec: NodeServiceSpec, needs: Needs) -> Service:
    """A node service as the placer sees it."""
    return Service(
        Amounts(needs.capacity_milli, needs.cores, needs.memory_mib),
        needs.ports,
        needs.labels,
        spec.selects,
        partial(owner_on, name),
    )


def claim_of(allocation: Allocation) -> Claim:
    """An allocation as the placer sees it."""
    return Claim(
        allocation=allocation.id,
        owner=f"{allocation.owner.project}/{allocation.owner.name}",
        node=allocation.node,
        amounts=Amounts(allocation.capacity_milli, allocation.cores, allocation.memory_mib),
        ports=allocation.ports,
        exclusive=allocation.exclusive,
        tenant=allocation.tenant,
        devices=tuple((booking.device, booking.units) for booking in allocation.devices),
        start=allocation.starts_at if allocation.timed else None,
        end=allocation.ends_at if allocation.timed else None,
        reservation=allocation.reservation,
        inside=allocation.inside is not None,
        holder=allocation.holder,
        service=allocation.service,
    )


def less_open(before: NodeView, after: NodeView) -> bool:
    """Whether the node is open to no job that it was closed to before: only its NoSchedule reasons differ.

    For a lease of the whole node only dedications matter.
    """
    if replace(before, no_schedule=after.no_schedule) != after:
        return False
    gone = set(before.no_schedule) - set(after.no_schedule)
    if not gone:
        return True
    return not accepts_some_tenant(after.no_schedule) and not any(reason.startswith(DEDICATED) for reason in gone)


def _is_usable(node: NodeView | None) -> bool:
    """Whether node services can run there. They also do on a node that is cordoned or drained."""
    return node is not None and set(node.no_schedule).isdisjoint(UNUSABLE)


def node_of(machine: NewMachine) -> NodeView:
    """The node of a machine that is being ordered."""
    return NodeView(
        name=machine.node,
        pool=machine.pool,
        tier=machine.tier,
        zone=str(machine.spec.get("zone") or ""),
        cloud=str(machine.spec["provider"]),
        booted=False,
        labels={key: (value, "system") for key, value in machine.labels.items()},
        capacity=Amounts(*(machine.amounts.get(resource, 0) for resource in ("vcpu", "cores", "memory"))),
        board=board_of(machine.devices),
        spare=spare_of(NodeSpec.model_validate(machine.spec), NodeStatus()),
    )


def board_of(devices: Sequence[Device]) -> NodeDevices | None:
    """The devices of a node as the placer sees them; None if it has none."""
    if not devices:
        return None
    positions: dict[str, int] = {}
    atoms = []
    for device in devices:
        at = positions[device.kind] = positions.get(device.kind, -1) + 1
        attributes = tuple(sorted(device.attributes.items()))
        fields = (attributes, device.numa, device.healthy, device.bookable, device.parent)
        atoms.append(Atom(device.id, device.kind, *fields, at))
    return node_devices(atoms, {(device.id, other): word for device in devices for other, word in device.links.items()})


def spare_of(spec: NodeSpec, status: NodeStatus) -> Spare | None:
    tag, known = spec.spare, status.spare
    if tag is None:
        return None
    return Spare(tag.reserved_for, tag.exclusive, consumed=known is not None and known.consumed)
