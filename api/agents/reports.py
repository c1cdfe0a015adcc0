"""Stores agents' reports, and enqueues the resources that depend on them."""

from __future__ import annotations

import secrets
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from rmctl.api.agents.hello import HelloResult, Welcomed, accept_hello, find_stale_directories, warn
from rmctl.api.agents.messages import Hello, JobDirectory, stop_stray
from rmctl.api.agents.volumes import store_copies
from rmctl.controllers.fleet import edge_responses, interruptions, restore_strays
from rmctl.controllers.fleet.liveness.overdue import WatchedNodes, note_gaps
from rmctl.controllers.fleet.proxy_targets import forget_stray
from rmctl.controllers.fleet.survivors import is_survivor
from rmctl.controllers.fleet.traffic import enqueue_addresses, enqueue_routes
from rmctl.controllers.providers import slot_reports
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.controllers.providers.instance_reports import check_ownership, ownership_of, put_newer
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.route import HTTP
from rmctl.resources.kinds.template import Template
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, LogTail
from rmctl.resources.records.copies import CopyReport
from rmctl.resources.records.event import AUDIT, Event
from rmctl.resources.records.floating import Rank
from rmctl.resources.records.image_volumes import find_job
from rmctl.resources.records.images import digest_of, short_reference
from rmctl.resources.records.messages import abridged
from rmctl.resources.records.requests import without_requests
from rmctl.resources.records.responses import EdgeReport
from rmctl.resources.records.task_report import SlotProgress, TaskOutput
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, events, job_usage, nodes, pauses, queue, resources
from rmctl.store.cluster import roster, streams
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.maintenance import epochs
from rmctl.store.notifications import ResourceDeleted, ResourceWritten, StateChanged
from rmctl.store.store import Store, notifications_of

MAX_IMAGES_PER_EVENT = 5
"""The maximum number of images that an event lists by name."""
MAX_TAKEOVERS, TAKEOVER_WINDOW_SECONDS = 5, 60.0
"""A reconnecting agent replaces its old stream once. Two agents that share a credential do so repeatedly."""
DUPLICATE_AGENT = (
    "two agents are using this node's credential and keep disconnecting each other; "
    "stop one of them, or give it an empty data directory and its own name: rmctl node join NAME"
)
ReportResult = StopJob | Exception | None
"""A stop command if the instance must not run, or the error that prevented the report from being stored."""


class SequencedReport(NamedTuple):
    """A change to an instance, with its sequence number on the node's stream."""

    node: str
    seq: int
    instance: Instance
    progress: SlotProgress | None = None
    """The final results, if the instance is a slot that has exited."""


class SlotUpdate(NamedTuple):
    """A slot's results or output tails. Unlike a report, it is not numbered or acknowledged."""

    node: str
    progress: SlotProgress
    outputs: tuple[TaskOutput, ...] = ()
    seq: int = 0


class AgentFacts:
    """Stores what agents report, and enqueues the affected jobs and nodes.

    The gRPC service calls it from worker threads. Every method blocks until its write is durable, so an acknowledged
    report survives a crash. `forget` is called for each node that still has a deleted job's directory.
    """

    def __init__(
        self,
        store: Store,
        forget: Callable[[str, JobDirectory], None] = lambda _node, _directory: None,
        machine_token: Callable[[str], str] | None = None,
    ) -> None:
        self._store = store
        self._machine_token = machine_token
        self._forget = forget
        self._job_directories = JobDirectories()
        self._duplicates = DuplicateAgents()
        self._unresponsive: set[str] = set()
        self._old_nodes: set[str] = set()
        """The nodes whose agent is too old to be told that a job is gone: it might remove the job's volumes."""
        self._needed_images = frozenset[str]()
        self._image_changes = 0
        """Counts the writes after which an image may no longer be needed."""
        self._strays: dict[str, tuple[Instance, ...]] = {}
        self._samples: deque[tuple[str, bytes]] = deque()
        self.watched = WatchedNodes(store)
        store.subscribe(self._on_commit)
        with store.read() as tx:
            self.epoch = epochs.get(tx)
            for node in resources.list_all(tx, "node"):
                self._track_unresponsive(node)

    def hello_all(self, hellos: Sequence[Hello]) -> list[HelloResult | BaseException]:
        """Authenticate the nodes and store their inventories and instances in one write. Hellos fail independently."""
        requests = self._store.write_all([partial(self._accept, hello=hello) for hello in hellos])
        return [
            request.error or self._record_hello(hello, *request.result)
            for hello, request in zip(hellos, requests, strict=True)
        ]

    def _record_hello(self, hello: Hello, result: HelloResult, now: float) -> HelloResult:
        if isinstance(result, Welcomed):
            if self._duplicates.connected(hello.node, now):
                self._store.write_all([lambda tx: warn(tx, hello.node, "NodeContested", DUPLICATE_AGENT)])
            (self._old_nodes.add if hello.inventory.is_too_old else self._old_nodes.discard)(hello.node)
            self._strays[hello.node] = result.strays
            deleted = {directory.uid for directory in result.stale_directories}
            self._job_directories.add(hello.node, *({i.uid for i in hello.instances} - deleted), *result.existing_jobs)
        return result

    def _accept(self, tx: Tx, hello: Hello) -> tuple[HelloResult, float]:
        return accept_hello(tx, hello, self.epoch, secrets.token_urlsafe(32), self._machine_token), tx.now

    def strays(self) -> tuple[Instance, ...]:
        """Return the unwanted instances that are still running only because effects are held."""
        return tuple(instance for strays in list(self._strays.values()) for instance in strays)

    def heartbeats(self, node_names: Sequence[str]) -> None:
        """Record a heartbeat for each node, using the server's clock. Silent and lost nodes are enqueued."""
        samples = dict(self._samples.popleft() for _ in range(len(self._samples)))

        def write(tx: Tx) -> None:
            note_gaps(tx, filter(self.watched.pace_of, node_names))
            _store_heartbeats(tx, node_names, frozenset(self._unresponsive), samples)

        self._store.write(write)

    def pace(self, node: str, seconds: float) -> None:
        def write(tx: Tx) -> None:
            if (facts := nodes.facts(tx, node)) is not None and facts.pace_seconds != seconds:
                _update_facts(tx, node, pace_seconds=seconds, steady_since=tx.now)

        self._store.write(write)

    def ranks(self, node: str, ranks: tuple[Rank, ...]) -> None:
        self._store.write(lambda tx: _update_facts(tx, node, ranks=ranks))

    def hosts_without_backend(self, node: str, hosts: tuple[str, ...]) -> None:
        self._store.write(lambda tx: _update_facts(tx, node, hosts_without_backend=hosts))

    def backend_checks(self, node: str, results: dict[str, bool]) -> None:
        def write(tx: Tx) -> None:
            with suppress(Corrupt):
                edge_responses.store_check_results(tx, node, results)

        self._store.write(write)

    def responses(self, node: str, report: EdgeReport) -> None:
        def write(tx: Tx) -> None:
            with suppress(Corrupt):  # a damaged route or bundle must not end the edge node's session
                edge_responses.store_report(tx, node, report)

        self._store.write(write)

    def reachable_servers(self, node: str, count: int) -> None:
        self._store.write(lambda tx: roster.set_dependent(tx, node, is_dependent=count == 1))

    def now(self) -> float:
        return self._store.now()

    def clock_skew(self, node: str, seconds: int) -> None:
        with self._store.read() as tx:  # every new stream reports one, and few need a write
            is_known = nodes.get_clock_skew(tx, node) == seconds
        if not is_known:
            self._store.write(lambda tx: nodes.put_clock_skew(tx, node, seconds))

    def add_samples(self, node: str, samples: bytes) -> None:
        """Queue a node's usage samples, without blocking. They are stored with the next heartbeats."""
        self._samples.append((node, samples))

    def report_all(self, reports: Sequence[SequencedReport | SlotUpdate]) -> list[ReportResult]:
        """Store instance changes in one write, ignoring sequence numbers that are already stored.

        Each node's reports are stored atomically, because a node never resends a report that precedes the last stored
        report. A failure for one node does not affect the others.
        """
        indexes_by_node: dict[str, list[int]] = {}
        for index, report in enumerate(reports):
            indexes_by_node.setdefault(report.node, []).append(index)
        writes = [
            partial(self._store_reports, reports=[reports[index] for index in indexes])
            for indexes in indexes_by_node.values()
        ]
        results: list[ReportResult] = [None] * len(reports)
        requests = self._store.write_all(writes, background=True)
        for indexes, request in zip(indexes_by_node.values(), requests, strict=True):
            if request.error is not None and not isinstance(request.error, Exception):
                raise request.error
            for number, index in enumerate(indexes):
                results[index] = request.error or request.result[number]
        return results

    def _store_reports(self, tx: Tx, reports: Sequence[SequencedReport | SlotUpdate]) -> list[StopJob | None]:
        results = _store_reports(tx, reports)
        if self.epoch.number:
            for report in reports:
                if isinstance(report, SequencedReport) and not report.instance.alive:
                    restore_strays.forget(tx, report.instance)
        for uid in {report.instance.uid for report in reports if isinstance(report, SequencedReport)}:
            if resources.by_uid(tx, uid) is not None:  # an entry for a deleted job would leak
                self._job_directories.add(reports[0].node, uid)
        return results

    def log_tail(self, node: str, tail: LogTail) -> None:
        """Store an instance's log tail. It is ignored unless the instance belongs to the node."""
        self._store.write(lambda tx: _store_log_tail(tx, node, tail))

    def notice(self, node: str, document: Document) -> None:
        """Record that the node's machine is about to be reclaimed, and cordon the node. Idempotent."""
        self._store.write(lambda tx: _store_notice(tx, node, document))

    def images(self, node: str, references: tuple[str, ...]) -> None:
        """Store the node's current images, and retry the pull effects that may have completed."""
        self._store.write(lambda tx: _store_images(tx, node, references))

    def copies(self, node: str, reports: Sequence[CopyReport]) -> None:
        self._store.write(lambda tx: store_copies(tx, node, reports))

    def image_files(self, node: str, has_files: dict[str, bool]) -> None:
        self._store.write(lambda tx: _update_facts(tx, node, image_files=has_files))

    def find_unneeded_images(self, references: tuple[str, ...]) -> tuple[str, ...]:
        """Return the references and bare digests that no job or template uses.

        Nodes keep offering the images that jobs elsewhere need, so the last scan may say that an image is needed.
        That it is not needed is always read from the store.
        """
        if not _without_needed(references, self._needed_images):
            return ()
        changes = self._image_changes
        with self._store.read() as tx:
            needed = _list_needed_images(tx)
        self._needed_images = needed if changes == self._image_changes else frozenset()
        return _without_needed(references, needed)

    def find_stale_directories(self, node: str, directories: Sequence[JobDirectory]) -> tuple[JobDirectory, ...]:
        """Return the directories that belong to deleted jobs."""
        with self._store.read() as tx:
            return () if node in self._old_nodes else find_stale_directories(tx, directories)

    def retry_effects(self, names: Sequence[str]) -> list[BaseException | None]:
        """Retry the effects that are waiting for these nodes or have an unknown outcome. Return each node's error."""
        return [
            request.error for request in self._store.write_all([partial(_retry_effects, node=name) for name in names])
        ]

    def disconnected(self, node: str) -> None:
        self._duplicates.disconnected(node)
        self._store.write(lambda tx: _store_disconnect(tx, node))

    def _on_commit(self, notifications: Sequence[object]) -> None:
        for written in notifications_of(notifications, ResourceWritten):
            if isinstance(written.resource, Node):
                self._track_unresponsive(written.resource)
            elif written.before is not None and _has_dropped_image(written.before, written.resource):
                self._forget_needed_images()
        for deleted in notifications_of(notifications, ResourceDeleted):
            ref = deleted.resource.ref
            if isinstance(deleted.resource, Node):
                self._forget_node(ref.name)
            if _images_of(deleted.resource):
                self._forget_needed_images()
            for node in self._job_directories.remove(deleted.resource.uid):
                self._forget(node, JobDirectory(ref.project, ref.name, deleted.resource.uid))

    def _forget_node(self, node: str) -> None:
        """If the node joins again, its hello reports all of this anew."""
        self._job_directories.remove_node(node)
        self._duplicates.remove_node(node)
        self._unresponsive.discard(node)
        self._old_nodes.discard(node)
        self._strays.pop(node, None)

    def _forget_needed_images(self) -> None:
        self._image_changes += 1
        self._needed_images = frozenset()

    def _track_unresponsive(self, node: ManagedResource[Any, Any]) -> None:
        if node.status.is_unresponsive:
            self._unresponsive.add(node.name)
        else:
            self._unresponsive.discard(node.name)


def _list_needed_images(tx: Tx) -> frozenset[str]:
    users = (*resources.list_all(tx, "template"), *resources.list_all(tx, "job"))
    return frozenset[str]().union(*map(_images_of, users))


def _has_dropped_image(before: ManagedResource[Any, Any], after: ManagedResource[Any, Any]) -> bool:
    return bool((images := _images_of(before)) and images - _images_of(after))


def _images_of(resource: ManagedResource[Any, Any]) -> set[str]:
    """Templates are included because their images are pre-pulled on spare nodes."""
    if isinstance(resource, Template):
        return set(resource.spec.all_images)
    if not isinstance(resource, Job) or not (resource.spec.image or resource.spec.images):
        return set()
    references = filter(None, (resource.spec.image, *resource.spec.images))
    return {*map(short_reference, references), *filter(None, [resource.status.image_digest])}


def _without_needed(references: Sequence[str], needed: frozenset[str]) -> tuple[str, ...]:
    return tuple(each for each in references if needed.isdisjoint((each, digest_of(each) or each)))


def _retry_effects(tx: Tx, node: str) -> None:
    streams.check_local(tx, node)
    effects.make_due(tx, node)


def _store_reports(tx: Tx, reports: Sequence[SequencedReport | SlotUpdate]) -> list[StopJob | None]:
    """Store one node's reports, ignoring sequence numbers that are already stored."""
    streams.check_local(tx, reports[0].node)
    facts = nodes.facts(tx, reports[0].node)
    if facts is None:
        return [None] * len(reports)
    resources.preload(tx, (report.instance.uid for report in reports if isinstance(report, SequencedReport)))
    results, newest = [], facts.report_seq
    for report in reports:
        if isinstance(report, SlotUpdate):
            slot_reports.store_update(tx, report.node, report.progress, report.outputs)
        results.append(
            _store_report(tx, report) if isinstance(report, SequencedReport) and report.seq > newest else None
        )
        newest = max(newest, report.seq)
    if newest > facts.report_seq:
        nodes.set_report_seq(tx, facts.node, newest)
    return results


def _store_report(tx: Tx, report: SequencedReport) -> StopJob | None:
    instance = report.instance
    ownership = ownership_of(tx, instance)
    if ownership.ours:
        put_newer(tx, instance, ownership.known, report.progress)
    elif not instance.alive:
        forget_stray(tx, instance)
    may_run = not instance.alive or (ownership.ours and (ownership.claimed or is_survivor(tx, instance)))
    return None if may_run or pauses.find_hold(tx) is not None else stop_stray(instance.id)


def _update_facts(tx: Tx, node: str, **fields: Any) -> None:
    if (facts := nodes.facts(tx, node)) is not None and streams.is_local(tx, node):
        nodes.put_facts(tx, after := replace(facts, **fields))
        enqueue_addresses(tx, {*facts.ranks} ^ {*after.ranks})
        enqueue_routes(tx, {*facts.hosts_without_backend} ^ {*after.hosts_without_backend})
        _enqueue_jobs_with_data(tx, (key for key, _ in after.image_files.items() - facts.image_files.items()))


def _enqueue_jobs_with_data(tx: Tx, keys: Iterable[str]) -> None:
    """`keys` are those of `NodeFacts.image_files`."""
    for project, _, volume in sorted(key.partition("/") for key in keys):
        if (name := find_job(volume)) is not None and resources.contains(tx, ref := Ref("job", name, project)):
            queue.enqueue(tx, ref)


def _store_images(tx: Tx, node: str, references: tuple[str, ...]) -> None:
    facts = nodes.facts(tx, node)
    if facts is None or not streams.is_local(tx, node):
        return
    nodes.put_facts(tx, replace(facts, inventory=replace(facts.inventory, images=references)))
    pulled = [reference for reference in references if reference not in facts.inventory.images]
    resource = resources.find(tx, Ref("node", node))
    if pulled and resource is not None:
        events.add(
            tx, resource.ref, resource.uid, Event("ImagePulled", f"pulled {abridged(pulled, MAX_IMAGES_PER_EVENT)}")
        )
    effects.make_due(tx, node)
    _enqueue_node(tx, node)


def _store_log_tail(tx: Tx, node: str, tail: LogTail) -> None:
    """Reports and pages quote the stored tail, so a proxy's must not contain other projects' requests."""
    if not check_ownership(tx, node, tail.uid, tail.instance).ours:
        return
    job = resources.by_uid(tx, tail.uid)
    if isinstance(job, Job) and job.spec.proxy == HTTP:
        tail = replace(tail, text=without_requests(tail.text, is_truncated=tail.truncated))
    nodes.put_log_tail(tx, tail)


def _store_notice(tx: Tx, node: str, document: Document) -> None:
    if not resources.contains(tx, Ref("node", node)):
        return
    stored, outcome = interruptions.record(tx, node, document)
    if outcome != "unchanged":
        payload = {"verb": "reported an interruption", "by": node, "reason": "", "notice": dict(document)}
        events.add(
            tx, stored.ref, stored.uid, Event(AUDIT, f"the agent on {node} reported an interruption", payload=payload)
        )


def _store_heartbeats(
    tx: Tx, node_names: Sequence[str], unresponsive: frozenset[str], samples: Mapping[str, bytes]
) -> None:
    nodes.heartbeat(tx, *node_names)
    job_usage.put_samples(tx, samples)
    for node in node_names:
        if node in unresponsive:
            _enqueue_node(tx, node)
    streams.keep_disconnected(tx)


def _store_disconnect(tx: Tx, node: str) -> None:
    if not streams.is_local(tx, node):
        return
    streams.release(tx, node)
    nodes.set_connected(tx, node, connected=False)
    tx.notify(StateChanged(Ref("node", node)))
    _enqueue_node(tx, node)


def _enqueue_node(tx: Tx, node: str) -> None:
    if resources.contains(tx, Ref("node", node)):
        queue.enqueue(tx, Ref("node", node))


class DuplicateAgents:
    """Detects two agents that share a node's credential, by noticing that their streams keep replacing each other."""

    def __init__(self) -> None:
        self._open: set[str] = set()
        self._takeovers: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=MAX_TAKEOVERS))

    def connected(self, node: str, now: float) -> bool:
        """Record a new stream. Return True if an open stream has been replaced too often within the window."""
        if node not in self._open:
            self._open.add(node)
            return False
        takeovers = self._takeovers[node]
        takeovers.append(now)
        duplicate = len(takeovers) == MAX_TAKEOVERS and 0 <= now - takeovers[0] <= TAKEOVER_WINDOW_SECONDS
        if duplicate:
            takeovers.clear()
        return duplicate

    def disconnected(self, node: str) -> None:
        self._open.discard(node)

    def remove_node(self, node: str) -> None:
        self._takeovers.pop(node, None)


class JobDirectories:
    """Tracks which nodes have a directory for each job. Thread-safe, since reports and deletions use other threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: defaultdict[str, set[str]] = defaultdict(set)

    def add(self, node: str, *uids: str) -> None:
        with self._lock:
            for uid in uids:
                self._nodes[uid].add(node)

    def remove(self, uid: str) -> frozenset[str]:
        """Forget a deleted job, and return the nodes that had a directory for it."""
        with self._lock:
            return frozenset(self._nodes.pop(uid, ()))

    def remove_node(self, node: str) -> None:
        with self._lock:
            for names in self._nodes.values():
                names.discard(node)
