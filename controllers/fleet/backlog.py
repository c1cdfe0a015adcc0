"""The pending jobs and reservations of a pool, and the order in which they are offered freed capacity."""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Hashable, Iterator
from itertools import count
from typing import NamedTuple

from rmctl.controllers.placement_requests import request_for
from rmctl.placement import FleetView, Request
from rmctl.placement.filters import may_host
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.records.allocation import Allocation
from rmctl.store import queue
from rmctl.store.db.transaction import Tx

MAX_REFRESHED = 64
"""The largest backlog in which every entry is reconciled after a round of offers, to refresh its status message."""
Pending = Job | Reservation


class Entry(NamedTuple):
    """A backlog entry. Entries sort by `rank`, then by arrival."""

    rank: tuple[bool, int, float]
    arrival: int
    resource: Pending
    shape: Hashable
    request: Request | None
    """The placement request, if the job is unschedulable and needs unreserved capacity. Siblings are not included."""


class Backlog:
    """Offers freed capacity to a pool's pending jobs, one job at a time.

    Jobs that fit on the same nodes have the same shape, and only the highest-ranked job of a shape gets an offer. To
    make an offer, the backlog enqueues the job for a reconcile. If the job is still pending with the same shape
    afterwards, no other job of that shape can fit either, so the shape is blocked: it gets no more offers until new
    capacity unblocks all shapes. All state is derived from stored resources.
    """

    def __init__(self, view: FleetView, *, by_name: bool) -> None:
        """Pass `by_name=True` if a plugin may reject jobs by name, in which case no two jobs are interchangeable."""
        self.job_count = 0
        self._view = view
        self._by_name = by_name
        self._arrivals = count()
        self._entries: dict[str, Entry] = {}
        self._shapes: dict[Hashable, list[Entry]] = {}
        self._unblocked: dict[Hashable, list[Entry]] = {}
        self._offer: Entry | None = None
        self._reset()

    def _reset(self) -> None:
        self._offering = False
        self._ready_since = math.inf
        self._offered: set[str] = set()
        self._freed_nodes: set[str] | None = set()
        """The nodes on which allocations were released, or None if capacity was also added in some other way."""
        self._freed_bundles: set[tuple[str | None, str]] = set()

    @property
    def is_ready(self) -> bool:
        """True if a round of offers is in progress but no offer is outstanding, so `offer` must be called."""
        return self._offering and self._offer is None

    def __iter__(self) -> Iterator[Pending]:
        return (entry.resource for entry in sorted(self._entries.values()))

    def put(self, resource: Pending) -> None:
        """Add or update a pending resource, without changing whether its shape is blocked."""
        before = self._entries.get(resource.uid)
        shape: Hashable = resource.uid
        request = None
        if isinstance(resource, Job) and resource.uid not in self._unblocked:
            shape, request = shape_of(resource, self._view, by_name=self._by_name)
        arrival = next(self._arrivals) if before is None else before.arrival
        self._insert(Entry(_rank(resource), arrival, resource, shape, request), unblocked=shape in self._unblocked)

    def _insert(self, entry: Entry, *, unblocked: bool) -> None:
        self.drop(entry.resource.uid)
        self._entries[entry.resource.uid] = entry
        self.job_count += isinstance(entry.resource, Job)
        insort(self._shapes.setdefault(entry.shape, []), entry)
        if unblocked:
            self._unblocked[entry.shape] = self._shapes[entry.shape]

    def drop(self, uid: str) -> None:
        entry = self._entries.pop(uid, None)
        if entry is None:
            return
        self.job_count -= isinstance(entry.resource, Job)
        entries = self._shapes[entry.shape]
        del entries[bisect_left(entries, entry[:2])]
        if not entries:
            del self._shapes[entry.shape]
            self._unblocked.pop(entry.shape, None)

    def unblock(self, released: Allocation | None = None) -> None:
        """Unblock all shapes because the pool has new capacity. `released` is the allocation that freed it, if any."""
        if not self._entries:
            return
        self._offering, self._offer, self._unblocked = True, None, dict(self._shapes)
        self._offered.clear()
        if released is None:
            self._freed_nodes = None
        elif self._freed_nodes is not None:
            self._freed_nodes.add(released.node)
            self._freed_bundles.add((released.owner.project, released.owner.name.partition(".")[0]))

    def is_outranked(self, uid: str) -> bool:
        """Return True if the job must yield the node it found to a higher-ranked job that may also fit there.

        If the job fits although its shape is blocked, capacity has appeared without a notification. In that case, any
        higher-ranked job may fit.
        """
        entry = self._entries.get(uid)
        if entry is None:
            return False
        head = min(self._shapes.values())[0] if self._is_blocked(entry) else self._find_head()
        return head is not None and head.rank < entry.rank

    def defer(self, uid: str) -> None:
        """Schedule a separate offer for a job that found a node but had to yield to a higher-ranked job.

        The job is known to fit, so it must get an offer even if the first job of the same shape does not fit.
        """
        entry = self._entries.get(uid)
        if entry is None:
            return
        if self._is_blocked(entry):
            self.unblock()
        if self._offer is not None and self._offer.resource.uid == uid:
            self._offer = None  # do not count this offer as a miss
        self._offering = True
        self._insert(entry._replace(shape=uid, request=None), unblocked=True)

    def _is_blocked(self, entry: Entry) -> bool:
        return entry.request is not None and entry.shape not in self._unblocked

    def offer(self, tx: Tx) -> None:
        """Enqueue the next job to offer capacity to, once the previous job has been reconciled."""
        if not self._offering:
            return
        if self._offer is not None:
            if queue.is_due_by(tx, self._offer.resource.ref, self._ready_since):
                return
            missed = self._entries.get(self._offer.resource.uid)
            if missed is not None and missed.shape == self._offer.shape:
                self._unblocked.pop(missed.shape, None)
                self.put(missed.resource)
        self._offer = self._find_head()
        if self._offer is not None:
            self._ready_since = min(self._ready_since, tx.now)
            self._offered.add(self._offer.resource.uid)
            queue.enqueue(tx, self._offer.resource.ref, self._ready_since)
            return
        for resource in self if len(self._entries) <= MAX_REFRESHED else ():
            if resource.uid not in self._offered:
                queue.enqueue(tx, resource.ref)
        self._reset()

    def _find_head(self) -> Entry | None:
        """Return the highest-ranked job in any unblocked shape, blocking shapes that cannot fit on the freed nodes."""
        for entries in sorted(self._unblocked.values()):
            if self._may_fit(entries[0]):
                return entries[0]
            del self._unblocked[entries[0].shape]
        return None

    def _may_fit(self, entry: Entry) -> bool:
        request = entry.request
        if request is None or self._freed_nodes is None:
            return True
        if _follows_siblings(request) and (entry.resource.project, request.bundle) in self._freed_bundles:
            return True
        nodes = (self._view.node(name) for name in self._freed_nodes)
        return any(node is not None and may_host(request, node) for node in nodes)


def _rank(resource: Pending) -> tuple[bool, int, float]:
    """Return the backlog sort key: highest priority first, then longest wait.

    Reservations that preempt others rank first. Otherwise, the jobs and reservations that they are about to preempt
    would be granted capacity, only to lose it again.
    """
    since = resource.status.waiting_since or resource.created_at
    if isinstance(resource, Reservation):
        return not resource.spec.preempts, 0, since
    if resource.spec.role == "backup" and _reason(resource) == "Starting":
        since = resource.status.planned_at or since  # the backup has just yielded to its primary
    return True, -resource.spec.priority, since


def _reason(job: Job) -> str:
    ready = conditions.find(job.status.conditions, "Ready")
    return "" if ready is None else ready.reason


def shape_of(job: Job, view: FleetView, *, by_name: bool) -> tuple[Hashable, Request | None]:
    """Return the job's shape and placement request. Jobs with the same shape fit on the same nodes.

    Rules that refer to sibling jobs are compared as written, not resolved to nodes, so a shape never goes stale. Jobs
    that are waiting for something other than capacity are enqueued by other events, and are grouped by their reason for
    waiting.
    """
    status = job.status
    state = (_reason(job), status.data_node)
    unschedulable = conditions.find(status.conditions, "Unschedulable")
    if unschedulable is None or unschedulable.reason == "NoPool" or status.observed_generation != job.generation:
        return state, None
    request = request_for(job.ref, job.spec, (), view)
    own = {request.owner}
    reservations = frozenset(claim.reservation for claim in view.held_for(request.holders))
    shape = (
        state,
        (request.amounts, request.ports, request.devices, frozenset(request.labels.items()), request.pin),
        (request.exclusive, request.template, request.override_reservation, request.service, reservations),
        (status.excluded_node, status.excluded_reason, status.refusals, status.launches, status.instance_id),
        _follows_siblings(request) and (job.project, request.bundle, request.role, request.same_zone),
        request.separate and request.separate | own,
        (by_name or bool(request.together)) and request.owner,
    )
    return shape, None if reservations else request


def _follows_siblings(request: Request) -> bool:
    return bool(request.together or request.separate) or request.same_zone == "hard"
