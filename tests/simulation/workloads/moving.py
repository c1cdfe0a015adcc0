"""Operator actions that move jobs: migrations, drains and interruptions, and their cancellation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from rmctl.api.http import uncordoning
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.write_rules.migrations import system_fields
from rmctl.controllers.fleet import drains, interruptions
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER
from rmctl.resources.names import Ref, job_display_name
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

if TYPE_CHECKING:
    from tests.simulation.world import World

PROJECT = "default"
STRATEGIES = (None, "stopThenStart", "overlap", "handover", "handover", "handover")
DRAIN_MS = (5_000, 15_000, 40_000)
ABORT_DELAY_SECONDS = (0.1, 1.0, 3.0, 6.0, 10.0)
"""Delays before an operator aborts a migration."""


class Movers:
    """`write` runs a transaction on the server, as a client request would."""

    def __init__(self, world: World, write: Callable[[Callable[[Tx], Any]], Any]) -> None:
        self._world = world
        self._random = world.random
        self._write = write

    def migrate(self, strategies: Sequence[str | None] = STRATEGIES, forced: float = 0.0) -> None:
        """Request a migration, sometimes to a specific node. Some requests skip API validation, as controllers do."""
        pick = self._random.choice
        draw, name = self._random.random(), f"{self._random.getrandbits(32):08x}"
        target = pick(self._world.nodes).name if self._random.random() < 0.3 else None
        document: Document = {
            name: value for name, value in {"strategy": pick(strategies), "targetNodeId": target}.items() if value
        }
        if forced and self._random.random() < forced:
            document |= {"force": True, "reason": "it cannot wait"}
        checked = self._random.random() < 0.7

        def ask(tx: Tx) -> None:
            jobs = resources.list_all(tx, "job", PROJECT)
            if not jobs:
                return
            job = jobs[int(draw * len(jobs))]
            ref, spec = Ref("migration", name, PROJECT), {"job": job_display_name(job.name), **document}
            labels, finalizers = {JOB_UID_LABEL: job.uid}, (MIGRATION_FINALIZER,)
            if checked:
                try:
                    labels, finalizers = system_fields(tx, ref, spec)
                except Problem:
                    return
            resources.create(tx, ref, spec, labels=labels, finalizers=finalizers)

        self._write(ask)
        if self._random.random() < 0.3:
            self._world.scheduler.sleep(pick(ABORT_DELAY_SECONDS))
            self.abort()

    def abort(self) -> None:
        """Abort a migration, or delete it."""
        draw, deletes = self._random.random(), self._random.random() < 0.3

        def abort(tx: Tx) -> None:
            running = [
                migration
                for migration in resources.list_all(tx, "migration", PROJECT)
                if not migration.status.is_finished
            ]
            if not running:
                return
            victim = running[int(draw * len(running))]
            if deletes:
                resources.request_deletion(tx, victim)
            elif victim.spec.abort is None:
                resources.replace(tx, victim, document={**victim.document, "abort": {"reason": "changed my mind"}})

        self._write(abort)

    def drain(self, nodes: Sequence[str] = ()) -> None:
        """Drain these nodes, or one or two random ones. A forced drain with a zero timeout evicts their jobs."""
        pick = self._random.choice
        names = [node.name for node in self._world.nodes]
        nodes = nodes or self._random.sample(names, min(pick([1, 1, 2]), len(names)))
        document: Document = {"timeoutMs": pick(DRAIN_MS), "whenEmpty": pick(["keep", "terminate"])}
        if self._random.random() < 0.3:
            document |= {"force": True, "reason": "the disk fails", "timeoutMs": pick([0, *DRAIN_MS])}
        self._write(lambda tx: [drains.request(tx, node, document) for node in nodes if _is_known(tx, node)])

    def uncordon(self, node: str = "") -> None:
        node, abort_moves = node or self._pick_node(), self._random.random() < 0.5

        def uncordon(tx: Tx) -> None:
            with suppress(Problem):  # its machine is being terminated
                if _is_known(tx, node):
                    uncordoning.uncordon(tx, node, WriteOptions("rmctl"), "somebody", abort_moves=abort_moves)

        self._write(uncordon)

    def interrupt(self) -> None:
        """Record an interruption notice that lapses without the machine being reclaimed."""
        node, seconds = self._pick_node(), self._random.choice([32, 40, 50])

        def interrupt(tx: Tx) -> None:
            times = {"deadline": rfc3339(tx.now + seconds), "noticedAt": rfc3339(tx.now)}
            if _is_known(tx, node):
                interruptions.record(tx, node, {**times, "source": "person", "lapseAfterSeconds": 10})

        self._write(interrupt)

    def _pick_node(self) -> str:
        return self._random.choice(self._world.nodes).name


def _is_known(tx: Tx, node: str) -> bool:
    return resources.contains(tx, Ref("node", node))
