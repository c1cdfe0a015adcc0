"""The placer's in-memory view of the fleet, updated on every commit."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from rmctl.controllers.fleet.edge_ports import EdgePorts
from rmctl.controllers.fleet.pool_nodes import PoolNodes
from rmctl.controllers.fleet.proxy_targets import index_by_port
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.controllers.fleet.waiters import Waiters
from rmctl.controllers.scheduling.backlog import Backlog, Pending
from rmctl.controllers.scheduling.conversions import claim_of, node_devices_of, spare_of
from rmctl.controllers.scheduling.preemption import became_victim
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.placement import Amounts, FleetView, NodeDevices, NodeView
from rmctl.placement.filters import DEDICATED, accepts_some_tenant
from rmctl.placement.services import Service
from rmctl.resources.canonical_json import Document
from rmctl.resources.counted import counts_of
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import Needs, NodeService, NodeServiceSpec, owner_on
from rmctl.resources.kinds.pool import Pool, PoolSpec
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.labels import PROXY_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import Allocation, holder_names, is_available
from rmctl.resources.records.daily_usage import DailyUsage
from rmctl.store import changes, nodes, resource_rows, resources
from rmctl.store.capacity import device_bookings, ledger, placement_log, project_usage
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
    StateChanged,
    UsageAdded,
)
from rmctl.store.store import Store

VIEW_NOTIFICATIONS = frozenset(
    {ResourceWritten, ResourceDeleted, Reserved, Released, RoomSet, DevicesSet, BlocksChanged, NodeReported}
) | {CatalogChanged, JobOutranked, StateChanged, UsageAdded}
"""The notification types that update the view."""


class Fleet:
    """Holds the shared fleet view that reconciles plan against, and the backlog of each pool.

    Each write updates the view within its transaction, so a reconcile sees the allocations made by earlier ones. All
    access happens under the `store.publishing` lock, which the writer holds during a transaction. A snapshot opened
    under that lock is therefore consistent with the view.
    """

    def __init__(self, store: Store, scheduling: Scheduling = DEFAULT_SCHEDULING) -> None:
        self.scheduling = scheduling
        self.status_index = StatusIndex()
        self._store = store
        self._clear()

    def _clear(self) -> None:
        self.view = FleetView()
        self.nodes = PoolNodes()
        self._capacities: dict[str, dict[str, tuple[int, int]]] = {}
        self._facts: dict[str, NodeFacts] = {}
        self._unconnected: set[str] = set()
        """Nodes whose agents have not connected since the server started."""
        self._unconnected_cache: dict[str, tuple[frozenset[str], bool]] = {}
        """Caches the unconnected nodes per pool until a node changes, since every job reconcile needs them."""
        self._blocks: dict[str, tuple[str, ...]] = {}
        self._devices: dict[str, NodeDevices | None] = {}
        self._pools: dict[str, PoolSpec] = {}
        self._tiers: dict[str, dict[str, str]] = {}
        self._default_tiers: dict[str, str] = {}
        """The tier for nodes that do not specify one, keyed by pool."""
        self._revision = 0
        self._placements = 0
        self.backlogs: dict[str, Backlog] = {}
        """Keyed by pool."""
        self.waiters = Waiters()
        self._services: dict[str, tuple[NodeServiceSpec, Needs]] = {}
        """The node services whose requirements have been computed, keyed by name."""
        self._edge_ports = EdgePorts()
        self._proxies: dict[str, Job] = {}
        """The edge's jobs, keyed by uid."""
        self._preempting: dict[str, Reservation] = {}
        """The reservations that are preempting others, keyed by uid."""
        self.held: dict[str, tuple[Reservation, ...]] = {}
        """The reservations that have not expired, under each name of their holder."""
        self._holders: dict[str, list[str]] = {}
        """Each of those reservations' keys in `held`, by uid."""
        self.lenders: dict[str, str] = {}
        """The pool of each reservation that is lending its idle capacity, by uid."""
        self.touched: set[tuple[str, str]] = set()
        """The (kind, name) of each pool and node whose totals have changed since the last refresh."""

    def hydrate(self) -> None:
        """Load the current state from the store, then subscribe to its writes."""
        with self._store.publishing:
            with self._store.read_followed() as tx:
                self._load(tx)
            self._store.add_follower(self)
            self._store.subscribe(self.status_index.on_commit)

    def reload(self, tx: Tx) -> None:
        """Reload from the store. Connected nodes stay connected, and pending jobs are offered capacity again."""
        connected = self._facts.keys() - self._unconnected
        self._clear()
        self._load(tx)
        self._unconnected -= connected
        self.touched.update(("node", name) for name in self.nodes.by_name)

    @contextmanager
    def planning(self) -> Iterator[None]:
        """Block write transactions while the context is active, so that the view cannot change."""
        with self._store.publishing:
            yield

    def unconnected_nodes(self, pool: str) -> tuple[frozenset[str], bool]:
        """Return the pool's schedulable nodes that have not connected since the server started.

        The second value is True if there are such nodes and none of the pool's schedulable nodes has connected.
        """
        if pool not in self._unconnected_cache:
            self._unconnected_cache[pool] = self._find_unconnected(pool)
        return self._unconnected_cache[pool]

    def _find_unconnected(self, pool: str) -> tuple[frozenset[str], bool]:
        known = self.nodes.by_name
        unconnected = (known[name] for name in self._unconnected if name in known and not self._blocks.get(name))
        names = frozenset(node.name for node in unconnected if node.spec.pool == pool)
        if not names:
            return names, False
        others = (node for name, node in known.items() if node.spec.pool == pool and name not in self._unconnected)
        return names, all(self._blocks.get(node.name) for node in others)

    def seen(self) -> Document:
        """Return the view's version for replays: the latest revision and placement log entry that it reflects."""
        return {"revision": self._revision, "placements": self._placements}

    def promised_pools(self) -> list[str]:
        return self.pools(lambda spec: spec.survive is not None)

    def pools(self, where: Callable[[PoolSpec], bool]) -> list[str]:
        """The caller need not hold the lock."""
        return sorted(name for name, spec in tuple(self._pools.items()) if where(spec))

    def min_silence(self) -> float:
        """Return the shortest heartbeat timeout of any node, in seconds. Any thread may call it."""
        return min((facts.silent_seconds for facts in list(self._facts.values())), default=0.0)

    def backlog(self, pool: str) -> Backlog:
        if pool not in self.backlogs:
            may_reject = any(plugin.filters or plugin.pickers or plugin.admit for plugin in self.scheduling.plugins)
            self.backlogs[pool] = Backlog(self.view, pool, by_name=may_reject)
        return self.backlogs[pool]

    def copy(self) -> Fleet:
        """Return an independent copy, which follows no store until `attach` is called."""
        with self.planning():
            other = copy.copy(self)
            vars(other).update(
                (name, value.copy()) for name, value in vars(self).items() if isinstance(value, dict | set)
            )
            other.view, other.nodes, other.waiters = self.view.copy(), self.nodes.copy(), self.waiters.copy()
            other.backlogs = {pool: backlog.copy(other.view) for pool, backlog in self.backlogs.items()}
            other.touched = set()
        return other

    def attach(self, store: Store) -> None:
        """Follow a store that has the same state as this fleet."""
        self._store = store
        store.add_follower(self)

    def pending_reservations(self, pool: str) -> tuple[Reservation, ...]:
        """Return the pool's pending reservations, oldest first."""
        entries = self.backlog(pool)
        reservations = [entry for entry in entries if isinstance(entry, Reservation) and not entry.status.allocations]
        return tuple(
            sorted(
                reservations,
                key=lambda entry: (entry.status.waiting_since or entry.created_at, entry.created_at, entry.uid),
            )
        )

    def preempting(self, pool: str) -> tuple[Reservation, ...]:
        """Return the pool's reservations that are preempting others, oldest first."""
        reservations = (reservation for reservation in self._preempting.values() if reservation.spec.pool == pool)
        return tuple(sorted(reservations, key=lambda reservation: (reservation.created_at, reservation.uid)))

    def _load(self, tx: Tx) -> None:
        self._revision, self._placements = changes.head(tx), placement_log.head(tx)
        for pool in resources.list_all(tx, "pool"):
            assert isinstance(pool, Pool)
            self._update_pool(pool)
        for service in resources.list_all(tx, "node-service"):
            assert isinstance(service, NodeService)
            self._update_service(service)
        for resource in (*resources.list_all(tx, "edge"), *resources.list_all(tx, "route")):
            assert isinstance(resource, Edge | Route)
            self._update_edge_ports(resource, exists=True)
        self._capacities = ledger.all_capacities(tx)
        self._blocks = ledger.all_blocks(tx)
        self._devices = {node: node_devices_of(devices) for node, devices in device_bookings.all_devices(tx).items()}
        self._facts = {facts.node: facts for facts in nodes.all_facts(tx)}
        self._unconnected = {name for name, facts in self._facts.items() if not facts.connected}
        for allocation in ledger.list_allocations(tx):  # before the nodes, so totals are computed only once
            self.view.put_claim(claim_of(allocation))
        for node in resources.list_all(tx, "node"):
            assert isinstance(node, Node)
            self.nodes.put(node)
            self._refresh_node(node.name)
        for proxy in resources.labelled(tx, "job", PROXY_LABEL, "true"):
            assert isinstance(proxy, Job)
            self._proxies[proxy.uid] = proxy
        self._index_proxy_targets()
        for job in (*resource_rows.list_pending(tx, "job"), *resources.list_all(tx, "reservation")):
            assert isinstance(job, Job | Reservation)
            self._update_backlog(job)
            self.waiters.put(job.ref, job.status.wait if isinstance(job, Job) else None)
        self._add_usage(project_usage.list_since(tx, 0), 0)
        self.waiters.wake_all()
        for backlog in self.backlogs.values():
            backlog.unblock()

    def follow(self, notifications: Sequence[object]) -> None:
        released = []
        for notification in [
            notification for notification in notifications if type(notification) in VIEW_NOTIFICATIONS
        ]:
            match notification:
                case ResourceWritten(resource=resource, before=before):
                    self._revision = max(self._revision, resource.resource_version)
                    self._on_written(resource)
                    self.waiters.written(resource, before)
                    self._offer_new_victim(resource, before)
                case ResourceDeleted(resource=resource, revision=revision):
                    self._revision = max(self._revision, revision)
                    self._on_deleted(resource)
                    self.waiters.deleted(resource.ref)
                case Reserved(allocation=allocation):
                    self._placements = max(self._placements, notification.number)
                    # An adopted job no longer counts on top of its reservation.
                    released += [allocation] if allocation.tenure == "adopted" else []
                    self.view.put_claim(claim_of(allocation))
                    self._touch(allocation)
                case Released(allocation=allocation):
                    self._placements = max(self._placements, notification.number)
                    self.view.drop_claim(allocation.id)
                    self._touch(allocation)
                    self.waiters.wake(allocation.owner)
                    released.append(allocation)
                case RoomSet(node=name, room=capacity):
                    self._capacities[name] = capacity
                    self._refresh_node(name)
                case DevicesSet(node=name, devices=devices):
                    self._placements = max(self._placements, notification.number)
                    self._devices[name] = node_devices_of(devices)
                    self.touched.add(("node", name))
                    self._refresh_node(name)
                case BlocksChanged(node=name, reasons=reasons):
                    self._blocks[name] = reasons
                    self.touched.add(("node", name))
                    self._refresh_node(name)
                    self.waiters.wake(Ref("node", name))
                case NodeReported(facts=facts):
                    self._on_reported(facts)
                case StateChanged(ref=ref):
                    self.waiters.wake(ref)
                case CatalogChanged(pool=pool):
                    self.backlog(pool).unblock()
                case UsageAdded(rows=rows, first_day=first_day):
                    self._add_usage(rows, first_day)
                case JobOutranked(pool=pool, uid=uid):
                    self.backlog(pool).defer(uid)
                case _:
                    pass
        for allocation in released:  # last, so that it also applies to jobs that just became pending
            self.backlog(allocation.pool).unblock(allocation)

    def _add_usage(self, rows: Sequence[DailyUsage], first_day: int) -> None:
        for pool in sorted({row.pool for row in rows}):
            backlog = self.backlog(pool)
            backlog.past = backlog.past.plus((row for row in rows if row.pool == pool), first_day)
            if backlog.policy is not None and backlog.policy.half_life_hours is not None:
                self.touched.add(("pool", pool))

    def _offer_new_victim(self, resource: object, before: object) -> None:
        if isinstance(resource, Job) and isinstance(before, Job) and became_victim(before, resource):
            self._offer_capacity(resource.spec.pool)

    def _offer_capacity(self, pool: str) -> None:
        """Let the pool's pending jobs, and its running jobs that need another node, try again."""
        self.waiters.wake(Ref("pool", pool))
        self.backlog(pool).unblock()

    def _on_reported(self, facts: NodeFacts) -> None:
        node = self.nodes.by_name.get(facts.node)
        if node is not None and facts.node in self._unconnected:
            self._offer_capacity(node.spec.pool)
        before, self._facts[facts.node] = self._facts.get(facts.node), facts
        has_new_address = before is None or before.inventory.address != facts.inventory.address
        if (has_new_address and self.view.proxy_targets) or (before and before.stray_proxies != facts.stray_proxies):
            self._index_proxy_targets()
        self._unconnected.discard(facts.node)
        self._refresh_node(facts.node)
        self.waiters.wake(Ref("node", facts.node))

    def _on_written(self, resource: Any) -> None:
        match resource:
            case Job() | Reservation():
                self._update_backlog(resource)
                if isinstance(resource, Job) and resource.spec.proxy:
                    self._update_proxy(resource)
            case Node():
                before = self.nodes.by_name.get(resource.name)
                self.nodes.put(resource)
                self._refresh_node(resource.name)
                if before is not None and before.status.given_up != resource.status.given_up:
                    self._index_proxy_targets()
            case Pool():
                self._update_pool(resource)
            case NodeService():
                self._update_service(resource)
            case Edge() | Route():
                self._update_edge_ports(resource, exists=True)
            case _:
                pass

    def _update_pool(self, pool: Pool) -> None:
        """Apply changes to the pool's spec. Status changes are ignored, because they cannot add capacity."""
        if self._pools.get(pool.name) != pool.spec:
            self._pools[pool.name] = pool.spec
            self._tiers[pool.name] = {tier.name: tier.kind for tier in pool.spec.tiers}
            fixed = pool.spec.fixed_tier
            self._default_tiers[pool.name] = "" if fixed is None else fixed.name
            self.backlog(pool.name).configure(pool.spec.queue)
            self.backlog(pool.name).unblock()
            for node in self.nodes.list_all(pool.name):
                self.touched.add(("node", node.name))
                self._refresh_node(node.name)

    def _update_service(self, service: NodeService) -> None:
        """Set aside capacity for a node service on its current and future nodes."""
        needs = None if service.deleting else service.status.needs
        if needs is not None and self._services.get(service.name) != (service.spec, needs):
            self._services[service.name] = service.spec, needs
        elif needs is None and service.name in self._services:
            del self._services[service.name]
        else:
            return
        self._put_services(self._pools if service.spec.pool is None else (service.spec.pool,))

    def _update_edge_ports(self, resource: Edge | Route, *, exists: bool) -> None:
        before, self._edge_ports = self._edge_ports, self._edge_ports.after(resource, exists=exists)
        if before != self._edge_ports:
            self._put_services(self._pools)

    def _update_proxy(self, proxy: Job) -> None:
        before, self._proxies[proxy.uid] = self._proxies.get(proxy.uid), proxy
        if before is None or before.status.proxy_targets != proxy.status.proxy_targets:
            self._index_proxy_targets()

    def _index_proxy_targets(self) -> None:
        """A port that no proxy points to any longer is new capacity."""
        before, known = self.view.proxy_targets, self.nodes.by_name
        after = self.view.proxy_targets = index_by_port(self._proxies.values(), self._facts, known)
        gone = (target for port, targets in before.items() for target in set(targets).difference(after.get(port, ())))
        for pool in sorted({known[name].spec.pool for target in gone for name in target.nodes if name in known}):
            self._offer_capacity(pool)

    def _put_services(self, changed_pools: Iterable[str]) -> None:
        services = [service_of(name, spec, needs) for name, (spec, needs) in sorted(self._services.items())]
        self.view.put_services([*services, *self._edge_ports.services_except(self._services)])
        for pool in changed_pools:
            self.backlog(pool).unblock()

    def _update_backlog(self, job: Pending) -> None:
        job_backlog = self.backlog(job.spec.pool) if job.is_queued and not job.deleting else None
        for backlog in list(self.backlogs.values()):
            if backlog is job_backlog:
                backlog.put(job)
            else:
                backlog.drop(job.uid)
                if isinstance(job, Job):
                    backlog.track_preempting(job)
            if isinstance(job, Job):
                backlog.track_preemptible(job)
        if isinstance(job, Reservation):
            self._index_holder(job, exists=not job.deleting and job.status.phase != "expired")
            self._preempting.pop(job.uid, None)
            if job.status.victims and not job.awaits_jobs and not job.deleting:
                self._preempting[job.uid] = job
        self.touched.add(("pool", job.spec.pool))

    def _index_holder(self, reservation: Reservation, *, exists: bool) -> None:
        uid = reservation.uid
        for key in self._holders.pop(uid, ()):
            if others := tuple(each for each in self.held.pop(key) if each.uid != uid):
                self.held[key] = others
        was_lending = self.lenders.pop(uid, None) is not None
        if not exists:
            return
        self._holders[uid] = holder_names(reservation.holder)
        for key in self._holders[uid]:
            self.held[key] = (*self.held.get(key, ()), reservation)
        if reservation.status.lends:
            self.lenders[uid] = reservation.spec.pool
            if not was_lending:
                self.backlog(reservation.spec.pool).unblock()

    def _on_deleted(self, resource: Any) -> None:
        match resource:
            case Node():
                self.nodes.drop(resource.name)
                self._unconnected_cache.clear()
                self._capacities.pop(resource.name, None)
                self._facts.pop(resource.name, None)
                self._unconnected.discard(resource.name)
                self._blocks.pop(resource.name, None)
                self._devices.pop(resource.name, None)
                self.view.remove_node(resource.name)
                if self.view.proxy_targets:
                    self._index_proxy_targets()
                self.touched.add(("pool", resource.spec.pool))
                if resource.spec.provider != "agent":  # a replacement can now be launched
                    self.backlog(resource.spec.pool).unblock()
                self.backlog(resource.spec.pool).recheck_queue(resource.name)
            case Pool():
                self._pools.pop(resource.name, None)
            case NodeService() if resource.name in self._services:
                self._update_service(resource)
            case Edge() | Route():
                self._update_edge_ports(resource, exists=False)
            case Job() | Reservation():
                self.backlog(resource.spec.pool).drop(resource.uid)
                if isinstance(resource, Job):
                    self.backlog(resource.spec.pool).track_preemptible(resource, exists=False)
                    self.backlog(resource.spec.pool).track_preempting(resource, exists=False)
                else:
                    self._index_holder(resource, exists=False)
                self._preempting.pop(resource.uid, None)
                if self._proxies.pop(resource.uid, None) is not None:
                    self._index_proxy_targets()
                self.touched.add(("pool", resource.spec.pool))
            case _:
                pass

    def _touch(self, allocation: Allocation) -> None:
        self.touched.update({("pool", allocation.pool), ("node", allocation.node)})

    def _refresh_node(self, name: str) -> None:
        self._unconnected_cache.clear()
        node = self.nodes.by_name.get(name)
        if node is None:
            return
        node_view = self._view_of(node)
        before = self.view.node(name)
        self.view.put_node(node_view)
        after = self.view.node(name)
        if before != after:
            self.touched.add(("pool", node.spec.pool))
            opened = before is None or after is None or not _became_more_restricted(before, after)
            if opened or (self._services and _is_usable(after) and not _is_usable(before)):
                self.backlog(node.spec.pool).unblock()
            else:
                self.backlog(node.spec.pool).recheck_queue(name)

    def _view_of(self, node: Node) -> NodeView:
        capacity = self._capacities.get(node.name, {})
        facts = self._facts.get(node.name)
        blocks = self._blocks.get(node.name, ())
        tiers = self._tiers.get(node.spec.pool, {})
        tier = node.spec.tier or self._default_tiers.get(node.spec.pool, "")
        return NodeView(
            name=node.name,
            pool=node.spec.pool,
            tier=tier,
            zone=node.status.zone or node.spec.zone or (facts.inventory.zone if facts else ""),
            cloud=tiers.get(tier, ""),
            interruptible=node.spec.is_interruptible(self._pools.get(node.spec.pool)),
            booted=facts is not None,
            labels={
                key: (value, "system" if key.startswith("rmctl/") else "person") for key, value in node.labels.items()
            },
            no_schedule=blocks if capacity else tuple(dict.fromkeys((*blocks, "no inventory"))),
            drain_at=node.status.drain_at,
            drain_until=node.status.drain_until,
            capacity=Amounts.named({resource: allocatable for resource, (_, allocatable) in capacity.items()}),
            images=frozenset(facts.inventory.images) if facts else frozenset(),
            board=self._devices.get(node.name),
            spare=spare_of(node.spec, node.status),
        )


def service_of(name: str, spec: NodeServiceSpec, needs: Needs) -> Service:
    """Convert a node service to the placer's representation."""
    return Service(
        Amounts(needs.capacity_milli, needs.cores, needs.memory_mib, counts_of(needs.resources or {})),
        needs.ports,
        needs.labels,
        spec.selects,
        partial(owner_on, name),
        is_proxy=spec.proxy is not None,
        serves_hosts=spec.proxy == HTTP,
    )


def _became_more_restricted(before: NodeView, after: NodeView) -> bool:
    """Return True if only the node's NoSchedule reasons changed, and it accepts no job that it rejected before.

    Returns False whenever the node stops being dedicated to a tenant, because it may then be leased as a whole.
    """
    if replace(before, no_schedule=after.no_schedule) != after:
        return False
    removed = set(before.no_schedule) - set(after.no_schedule)
    if not removed:
        return True
    return not accepts_some_tenant(after.no_schedule) and not any(reason.startswith(DEDICATED) for reason in removed)


def _is_usable(node: NodeView | None) -> bool:
    """Return True if node services can run on the node. They also run on cordoned and drained nodes."""
    return node is not None and is_available(node.no_schedule)
