"""Notices within seconds when a node that runs a job with failover goes unheard.

Such a node is asked for more frequent heartbeats. Being overdue does not make it silent: only bundles and the
edge's address act on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial

from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.resources.kinds.job import Job
from rmctl.resources.labels import FAILOVER_LABEL
from rmctl.resources.names import Ref, bundle_of
from rmctl.resources.records.agent_report import HEARTBEATS_PER_TIMEOUT
from rmctl.store import nodes, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from rmctl.store.store import Store

MIN_CHECK_SECONDS, MAX_CHECK_SECONDS = 0.05, 1.0

RESOURCE_CHANGES = (ResourceWritten, ResourceDeleted)


class WatchedNodes:
    """The jobs with failover on each node, kept up to date from the store's commits. Safe to read from any thread."""

    def __init__(self, store: Store) -> None:
        self._node_of: dict[Ref, str] = {}
        self.by_node: dict[str, dict[Ref, float]] = {}
        store.subscribe(self._on_commit)
        with store.read() as tx:
            for job in resources.labelled(tx, "job", FAILOVER_LABEL, "true"):
                self._put(job, exists=True)

    def pace_of(self, node: str) -> float:
        """Return the heartbeat interval that the node's jobs need, or 0."""
        return min(self.by_node.get(node, {}).values(), default=0.0) / HEARTBEATS_PER_TIMEOUT

    def _on_commit(self, notifications: Sequence[object]) -> None:
        for each in notifications:
            if isinstance(each, RESOURCE_CHANGES) and FAILOVER_LABEL in each.resource.labels:
                self._put(each.resource, exists=isinstance(each, ResourceWritten))

    def _put(self, job: object, *, exists: bool) -> None:
        """A node's jobs are replaced rather than modified, because other threads iterate over them."""
        if not isinstance(job, Job):
            return
        node, seconds, before = job.status.node, job.spec.failover_seconds, self._node_of.pop(job.ref, None)
        if exists and node and seconds:
            self._node_of[job.ref] = node
            self.by_node[node] = self.by_node.get(node, {}) | {job.ref: seconds}
        if before is not None and before != self._node_of.get(job.ref):
            self.by_node[before] = {ref: each for ref, each in self.by_node[before].items() if ref != job.ref}
            if not self.by_node[before]:
                del self.by_node[before]


def note_gaps(tx: Tx, names: Iterable[str]) -> None:
    """Record which of these nodes had missed two heartbeats. Call this before storing their next one."""
    for facts in filter(None, (nodes.facts(tx, name) for name in names)):
        if facts.pace_seconds and tx.now > facts.late_at:
            nodes.put_facts(tx, replace(facts, steady_since=tx.now))


class OverdueDetector:
    """Enqueues a node's bundles and the edge's address when it becomes overdue, and when it is heard again."""

    def __init__(self, store: Store, environment: Environment) -> None:
        self._store = store
        self._watched: WatchedNodes | None = None
        self._overdue: set[str] = set()
        self._task = PeriodicTask(environment, "overdue", self.check, MAX_CHECK_SECONDS)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    def check(self) -> float | None:
        """Return the seconds until the next node would become overdue."""
        self._watched = self._watched or WatchedNodes(self._store)
        if not (watched := dict(self._watched.by_node)):
            return None
        with self._store.read() as tx:
            paced = (facts for facts in nodes.facts_of(tx, watched) if facts.pace_seconds)
            remaining = {facts.node: facts.overdue_at - tx.now for facts in paced}
        overdue = {node for node, seconds in remaining.items() if seconds <= 0}
        if bundles := {bundle_of(job) for node in overdue ^ self._overdue for job in watched.get(node, ())}:
            self._store.write(partial(_enqueue, sorted(bundles)))
        self._overdue = overdue
        return max(min([MAX_CHECK_SECONDS, *(each for each in remaining.values() if each > 0)]), MIN_CHECK_SECONDS)


def _enqueue(bundles: Sequence[Ref], tx: Tx) -> None:
    fronts = [Ref("address", edge.spec.address) for edge in resources.list_all(tx, "edge") if edge.spec.address]
    for ref in (*bundles, *fronts):
        if resources.contains(tx, ref):
            queue.enqueue(tx, ref)
