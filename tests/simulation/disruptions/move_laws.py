"""Invariants of job migrations, checked during and after a run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import Migration
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.promises import FalseGreen, Harm, NotServing, RanTwice

if TYPE_CHECKING:
    from tests.simulation.model.machine import Process
    from tests.simulation.world import World


ENDED = "the new instance ended"


class Pair(NamedTuple):
    """A move's source and target instances."""

    source: str
    target: str
    strategy: str


class MoveLaws:
    """The watcher reports every job write. `pairs` records every move that had a target."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.pairs: dict[str, Pair] = {}
        self.ended: set[str] = set()
        """Instances that exited, were rejected, or were lost along with their agent's state."""
        self._outcomes: dict[str, str] = {}
        self._interrupting: set[str] = set()
        """Migrations that have issued a stop command for their source instance."""

    def written(self, job: Job) -> None:
        self._check_co_location(job)
        for agent in self._world.nodes:
            if (process := agent.machine.processes.get(job.status.instance_id or "")) is not None:
                self.check_paused(process)
        move = job.status.move
        if move is not None and move.target is not None:
            self._world.counts["handovers begun"] += move.strategy == "handover" and move.target not in self.pairs
            self.pairs[move.target] = Pair(move.source, move.target, move.strategy)
            exists = self._world.find_node(move.target_node or "") is not None
            lost = not exists or self._world.watcher.is_lost(move.target_node)
            if job.spec.on_disconnect == "replace" and move.target_node in self._world.watcher.terminating:
                target_agent = self._world.find_node(move.target_node or "")
                lost = lost or (target_agent is not None and target_agent.connected_at is None)
            if move.reason.startswith(ENDED) and not lost and move.target not in self.ended:
                self._world.fail(f"{job.ref} abandons {move.target}, which has not exited")

    def check_paused(self, process: Process) -> None:
        """A job is never Ready while a handover holds back its instance's output."""
        job = self._world.watcher.jobs.get(process.facts.uid)
        if job is None or job.status.instance_id != process.facts.id or not process.running:
            return
        if process.output.is_held and ready_instance(job):
            self._world.fail(FalseGreen(f"{job.ref} is ready, but the output of {process.facts.id} is paused"))

    def _check_co_location(self, job: Job) -> None:
        """A job never leaves a node without its co-located jobs."""
        move = job.status.move
        if move is None or move.phase != "stoppingSource" or move.migration in self._interrupting:
            return
        self._interrupting.add(move.migration)
        siblings = [other for other in self._world.watcher.jobs.values() if other.spec.bundle == job.spec.bundle]
        for sibling in siblings:
            grouped = sibling.spec.role == job.spec.role and sibling.spec.job_name in job.spec.co_locate_with
            if (
                grouped
                and sibling.status.node == move.source_node
                and (sibling.status.move is None or sibling.status.move.is_finished)
            ):
                self._world.fail(f"{job.ref} leaves {move.source_node} without {sibling.ref}")

    def reported(self, migration: Migration) -> None:
        """The outcome of a migration is final."""
        outcome, before = migration.status.outcome, self._outcomes.get(migration.uid)
        if before is not None and outcome != before:
            self._world.fail(f"the outcome of {migration.ref} changed from {before} to {outcome}")
        if outcome is not None and before is None:
            self._outcomes[migration.uid] = outcome
            self._world.counts[f"moves {outcome}"] += 1

    def output_started(self, node: str, process: Process) -> None:
        """The two instances in a handover never produce output at the same time."""
        for agent in self._world.nodes:
            for other in agent.machine.alive():
                if other.facts.uid != process.facts.uid or other is process or not other.output.flows:
                    continue
                pair = self._pair(process.facts.id, other.facts.id)
                if pair is not None and pair.strategy == "handover":
                    where = f"{other.facts.id} on {agent.name}, and now {process.facts.id} on {node}"
                    if process.command.spec.on_disconnect != "replace" or agent.connected_at is not None:
                        self._world.fail(RanTwice(f"two instances are producing output: {where}"))

    def may_overlap(self, first: str, second: str) -> bool:
        """Whether the two instances are the source and target of a move that lets them run concurrently."""
        pair = self._pair(first, second)
        return pair is not None and pair.strategy != "stopThenStart"

    def _pair(self, first: str, second: str) -> Pair | None:
        """The move between these two instances."""
        known = (self.pairs.get(first), self.pairs.get(second))
        return next(
            (pair for pair in known if pair is not None and {first, second} == {pair.source, pair.target}), None
        )

    def leftovers(self, tx: Tx) -> Iterator[str | Harm]:
        """Report anything that moves have left behind after the fleet has settled."""
        for job in self._world.watcher.jobs.values():
            move = job.status.move
            awaits_start = job.status.phase == "starting"  # other laws check whether the job should have started
            if move is not None and not (move.phase == "pending" and awaits_start):
                yield f"{job.ref} is still moving: {move.phase} of migration/{move.migration}"
        for agent in self._world.nodes:
            for process in agent.machine.processes.values():
                if process.facts.state == "prepared":
                    yield f"{process.facts.id} is still prepared on {agent.name}"
                elif process.running and not process.output.flows:
                    yield NotServing(f"{process.facts.id} is running on {agent.name} without producing output")
        for claim in ledger.list_allocations(tx):
            job_ = self._world.watcher.jobs.get(claim.uid)
            if job_ is not None and job_.status.phase == "running" and job_.status.instance_id != claim.instance:
                yield f"{claim.id} is a leaked claim for an old instance of {job_.ref}"
