"""Stores the reports of agents, and wakes the resources that depend on them."""

from __future__ import annotations

import secrets
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from rmctl.api.agents.hello import Greeting, Welcomed, accept_hello, find_stale_folders, warn
from rmctl.api.agents.instances import put_newer, standing
from rmctl.api.agents.messages import Hello, JobFolder, stop_stray
from rmctl.controllers.fleet import interruptions
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, LogTail
from rmctl.resources.records.event import AUDIT, Event
from rmctl.resources.records.images import digest_of, short_reference
from rmctl.resources.records.messages import abridged
from rmctl.resources.resource import Resource
from rmctl.store import effects, events, nodes, pauses, queue, resources
from rmctl.store.cluster import streams
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import epochs
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from rmctl.store.store import Store, notes_of

NAMED_IMAGES = 5
"""An event names at most so many images."""
QUIET = frozenset({"silent", "lost"})
TAKEOVERS, WITHIN_SECONDS = 5, 60.0
"""An agent that lost its connection replaces its old stream once. Two agents with one credential do it all the time."""
DUPLICATE_AGENT = (
    "two agents use the credential of this node and keep disconnecting each other; "
    "stop one of them, or give it an empty folder and a name of its own: rmctl node join NAME"
)
ReportResult = StopJob | Exception | None
"""The command that stops the instance, if it must not run; or why the report could not be stored."""


class Report(NamedTuple):
    """One change of an instance, with its sequence number on the node's stream."""

    node: str
    seq: int
    instance: Instance


class AgentFacts:
    """Stores what agents report, and wakes the jobs and nodes that depend on it.

    The gRPC service calls it from worker threads. Every method blocks until its write is durable, so an
    acknowledged report survives a crash. `forget` is called for each node that still has a folder of a deleted job.
    """

    def __init__(
        self,
        store: Store,
        forget: Callable[[str, JobFolder], None] = lambda _node, _folder: None,
        machine_token: Callable[[str], str] | None = None,
    ) -> None:
        self._store = store
        self._machine_token = machine_token
        self._forget = forget
        self._job_folders = JobFolders()
        self._duplicates = DuplicateAgents()
        self._quiet: set[str] = set()
        self._strays: dict[str, tuple[Instance, ...]] = {}
        store.subscribe(self._committed)
        with store.read() as tx:
            self.epoch = epochs.get(tx)
            for node in resources.list_all(tx, "node"):
                self._track_quiet(node)

    def hello_all(self, hellos: Sequence[Hello]) -> list[Greeting | BaseException]:
        """Identify the nodes and store their inventories and instances in one write. Each Hello fails on its own."""
        requests = self._store.write_all([partial(self._accept, hello=hello) for hello in hellos])
        return [one.error or self._greet(hello, *one.result) for hello, one in zip(hellos, requests, strict=True)]

    def _greet(self, hello: Hello, answer: Greeting, now: float) -> Greeting:
        if isinstance(answer, Welcomed):
            if self._duplicates.connected(hello.node, now):
                self._store.write_all([lambda tx: warn(tx, hello.node, "NodeContested", DUPLICATE_AGENT)])
            self._strays[hello.node] = answer.strays
            deleted = {folder.uid for folder in answer.stale_folders}
            self._job_folders.add(hello.node, *({i.uid for i in hello.instances} - deleted), *answer.kept_jobs)
        return answer

    def _accept(self, tx: Tx, hello: Hello) -> tuple[Greeting, float]:
        return accept_hello(tx, hello, self.epoch, secrets.token_urlsafe(32), self._machine_token), tx.now

    def strays(self) -> tuple[Instance, ...]:
        """Instances that no job wants, and that keep running only because effects are held."""
        return tuple(instance for strays in list(self._strays.values()) for instance in strays)

    def heartbeats(self, beating: Sequence[str]) -> None:
        """Record a heartbeat of each node, by the server's clock. Silent and lost nodes are reconciled."""
        self._store.write(lambda tx: _store_heartbeats(tx, beating, frozenset(self._quiet)))

    def report_all(self, reports: Sequence[Report]) -> list[ReportResult]:
        """Store instance changes in one write. A `seq` that was stored before is ignored.

        If one of them cannot be stored, none of its node is, since a node sends no report again before the last one
        that was stored. Other nodes are not affected.
        """
        of_nodes: dict[str, list[int]] = {}
        for place, report in enumerate(reports):
            of_nodes.setdefault(report.node, []).append(place)
        writes = [partial(self._store_reports, reports=[reports[place] for place in of]) for of in of_nodes.values()]
        answers: list[ReportResult] = [None] * len(reports)
        for places, request in zip(of_nodes.values(), self._store.write_all(writes), strict=True):
            if request.error is not None and not isinstance(request.error, Exception):
                raise request.error
            for number, place in enumerate(places):
                answers[place] = request.error or request.result[number]
        return answers

    def _store_reports(self, tx: Tx, reports: Sequence[Report]) -> list[StopJob | None]:
        answers = _store_reports(tx, reports)
        for node, _, instance in reports:
            if resources.by_uid(tx, instance.uid) is not None:  # nothing would remove the entry of a deleted job
                self._job_folders.add(node, instance.uid)
        return answers

    def log_tail(self, node: str, tail: LogTail) -> None:
        """Store the newest output of an instance; ignored unless the instance belongs to the node."""
        self._store.write(
            lambda tx: nodes.put_log_tail(tx, tail) if standing(tx, node, tail.uid, tail.instance).ours else None
        )

    def notice(self, node: str, document: Document) -> None:
        """Store that the machine of the node is to be taken away, and close the node. Repeating it changes nothing."""
        self._store.write(lambda tx: _store_notice(tx, node, document))

    def images(self, node: str, references: tuple[str, ...]) -> None:
        """Store the images that the node holds now, and make the pulls due that may have ended."""
        self._store.write(lambda tx: _store_images(tx, node, references))

    def find_unneeded_images(self, references: tuple[str, ...]) -> tuple[str, ...]:
        """Those that no job and no template names; spares are warmed for templates. A digest may stand alone."""
        with self._store.read() as tx:
            needed = {image for template in resources.list_all(tx, "template") for image in template.spec.all_images}
            for job in resources.list_all(tx, "job"):
                named = (job.spec.image, *job.spec.images)
                needed |= {short_reference(image) for image in named if image} | {job.status.image_digest}
        return tuple(one for one in references if not needed & {one, digest_of(one) or one})

    def find_stale_folders(self, folders: Sequence[JobFolder]) -> tuple[JobFolder, ...]:
        """Those whose job was deleted."""
        with self._store.read() as tx:
            return find_stale_folders(tx, folders)

    def hurry_all(self, names: Sequence[str]) -> list[BaseException | None]:
        """Retry the effects that await these nodes, or whose outcome is unknown. Returns each node's error."""
        return [one.error for one in self._store.write_all([partial(_hurry, node=name) for name in names])]

    def disconnected(self, node: str) -> None:
        self._duplicates.disconnected(node)
        self._store.write(lambda tx: _store_disconnect(tx, node))

    def _committed(self, notes: Sequence[object]) -> None:
        for note in notes_of(notes, ResourceWritten):
            if isinstance(note.resource, Node):
                self._track_quiet(note.resource)
        for deleted in notes_of(notes, ResourceDeleted):
            ref = deleted.resource.ref
            for node in self._job_folders.remove(deleted.resource.uid):
                self._forget(node, JobFolder(ref.project, ref.name, deleted.resource.uid))

    def _track_quiet(self, node: Resource[Any, Any]) -> None:
        if node.status.phase in QUIET:
            self._quiet.add(node.name)
        else:
            self._quiet.discard(node.name)


def _hurry(tx: Tx, node: str) -> None:
    streams.check_here(tx, node)
    effects.make_due(tx, node)


def _store_reports(tx: Tx, reports: Sequence[Report]) -> list[StopJob | None]:
    """The reports of one node. Those with a number that was stored before are ignored."""
    streams.check_here(tx, reports[0].node)
    facts = nodes.facts(tx, reports[0].node)
    if facts is None:
        return [None] * len(reports)
    answers, newest = [], facts.report_seq
    for node, seq, instance in reports:
        answers.append(_store_report(tx, node, instance) if seq > newest else None)
        newest = max(newest, seq)
    if newest > facts.report_seq:
        nodes.set_report_seq(tx, facts.node, newest)
    return answers


def _store_report(tx: Tx, node: str, instance: Instance) -> StopJob | None:
    found = standing(tx, node, instance.uid, instance.id)
    if found.ours:
        put_newer(tx, instance, found.known)
    may_run = not instance.alive or (found.ours and found.claimed)
    return None if may_run or pauses.find_hold(tx) is not None else stop_stray(instance.id)


def _store_images(tx: Tx, node: str, references: tuple[str, ...]) -> None:
    facts = nodes.facts(tx, node)
    if facts is None or not streams.is_here(tx, node):
        return
    nodes.put_facts(tx, replace(facts, inventory=replace(facts.inventory, images=references)))
    pulled = [reference for reference in references if reference not in facts.inventory.images]
    found = resources.find(tx, Ref("node", node))
    if pulled and found is not None:
        events.add(tx, found.ref, found.uid, Event("ImagePulled", f"has {abridged(pulled, NAMED_IMAGES)}"))
    effects.make_due(tx, node)
    _wake_node(tx, node)


def _store_notice(tx: Tx, node: str, document: Document) -> None:
    if not resources.contains(tx, Ref("node", node)):
        return
    stored, outcome = interruptions.record(tx, node, document)
    if outcome != "unchanged":
        payload = {"verb": "reported an interruption", "by": node, "reason": "", "notice": dict(document)}
        events.add(
            tx, stored.ref, stored.uid, Event(AUDIT, f"the agent of {node} reported an interruption", payload=payload)
        )


def _store_heartbeats(tx: Tx, beating: Sequence[str], quiet: frozenset[str]) -> None:
    nodes.heartbeat(tx, *beating)
    for node in beating:
        if node in quiet:
            _wake_node(tx, node)
    streams.keep_disconnected(tx)


def _store_disconnect(tx: Tx, node: str) -> None:
    if not streams.is_here(tx, node):
        return
    streams.release(tx, node)
    nodes.set_connected(tx, node, connected=False)
    _wake_node(tx, node)


def _wake_node(tx: Tx, node: str) -> None:
    if resources.contains(tx, Ref("node", node)):
        queue.enqueue(tx, Ref("node", node))


class DuplicateAgents:
    """Finds nodes whose credential two agents use: their streams keep replacing each other."""

    def __init__(self) -> None:
        self._open: set[str] = set()
        self._takeovers: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=TAKEOVERS))

    def connected(self, node: str, now: float) -> bool:
        """Record a new stream; True when it is the last of `TAKEOVERS` that replaced an open one in a short time."""
        if node not in self._open:
            self._open.add(node)
            return False
        takeovers = self._takeovers[node]
        takeovers.append(now)
        duplicate = len(takeovers) == TAKEOVERS and 0 <= now - takeovers[0] <= WITHIN_SECONDS
        if duplicate:
            takeovers.clear()
        return duplicate

    def disconnected(self, node: str) -> None:
        self._open.discard(node)


class JobFolders:
    """The nodes that have a folder of each job. Thread-safe: reports and deletions come from different threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: defaultdict[str, set[str]] = defaultdict(set)

    def add(self, node: str, *uids: str) -> None:
        with self._lock:
            for uid in uids:
                self._nodes[uid].add(node)

    def remove(self, uid: str) -> frozenset[str]:
        """Forget a deleted job; returns the nodes that had a folder of it."""
        with self._lock:
            return frozenset(self._nodes.pop(uid, ()))
