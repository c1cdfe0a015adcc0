"""What must hold of the moves of jobs, at every moment and at the end."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import Migration
from rmctl.store.capacity import ledger, move_slots
from rmctl.store.db.transaction import Tx

if TYPE_CHECKING:
    from tests.simulation.machine import Process
    from tests.simulation.world import World


ENDED = "the new instance ended"
BEFORE_TURN = frozenset({"pending", "placing", "preparing", "aborted"})


class Pair(NamedTuple):
    """The instances of a move."""

    source: str
    target: str
    strategy: str


class MoveLaws:
    """The watcher calls it for each write of a job. `pairs` holds every move that had a target."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.pairs: dict[str, Pair] = {}
        self.ended: set[str] = set()
        """Instances that have exited, were refused, or went with the memory of their agent."""
        self._outcomes: dict[str, str] = {}
        self._interrupting: set[str] = set()
        """Migrations that have ordered the old instance to stop."""

    def written(self, job: Job) -> None:
        self._check_co_location(job)
        move = job.status.move
        if move is not None and move.target is not None:
            self.pairs[move.target] = Pair(move.source, move.target, move.strategy)
            comes = self._world.find_node(move.target_node or "") is not None
            lost = not comes or self._world.watcher.is_lost(move.target_node)
            if move.reason.startswith(ENDED) and not lost and move.target not in self.ended:
                self._world.fail(f"{job.ref} gives up {move.target}, which has not ended")

    def _check_co_location(self, job: Job) -> None:
        """No job leaves a node without the jobs that must share it."""
        move = job.status.move
        if move is None or move.phase != "stoppingSource" or move.migration in self._interrupting:
            return
        self._interrupting.add(move.migration)
        mates = [other for other in self._world.watcher.jobs.values() if other.spec.bundle == job.spec.bundle]
        for mate in mates:
            grouped = mate.spec.role == job.spec.role and mate.spec.job_name in job.spec.co_locate_with
            if grouped and mate.status.node == move.source_node and (mate.status.move is None or mate.status.move.over):
                self._world.fail(f"{job.ref} leaves {move.source_node} without {mate.ref}")

    def reported(self, migration: Migration) -> None:
        """The outcome of a migration is final."""
        outcome, before = migration.status.outcome, self._outcomes.get(migration.uid)
        if before is not None and outcome != before:
            self._world.fail(f"{migration.ref} was {before}, and then {outcome}")
        if outcome is not None and before is None:
            self._outcomes[migration.uid] = outcome
            self._world.counts[f"moves {outcome}"] += 1

    def puts_out(self, node: str, process: Process) -> None:
        """Only one instance of a job may put out at a time, except in a move that lets both run."""
        for agent in self._world.nodes:
            for other in agent.machine.alive():
                if other.facts.uid != process.facts.uid or other is process or not other.output.flows:
                    continue
                pair = self._pair(process.facts.id, other.facts.id)
                if pair is not None and pair.strategy == "handover":
                    where = f"{other.facts.id} on {agent.name}, and now {process.facts.id} on {node}"
                    if process.command.spec.on_disconnect != "replace" or agent.connected_at is not None:
                        self._world.fail(f"two instances put out: {where}")

    def may_overlap(self, one: str, other: str) -> bool:
        """Whether these two instances of a job may run at once, since they are the two of a move that allows it."""
        pair = self._pair(one, other)
        return pair is not None and pair.strategy != "stopThenStart"

    def _pair(self, one: str, other: str) -> Pair | None:
        """The move between these two instances."""
        known = (self.pairs.get(one), self.pairs.get(other))
        return next((pair for pair in known if pair is not None and {one, other} == {pair.source, pair.target}), None)

    def slot_problems(self, tx: Tx) -> Iterator[str]:
        """A job has a slot if and only if its migration is past `preparing`."""
        found = {slot.uid: slot for slot in move_slots.around(tx, "local", "default", "")}
        for job in self._world.watcher.jobs.values():
            move, slot = job.status.move, found.pop(job.uid, None)
            migrates = move is not None and not move.is_replacement
            begun = migrates and any(step.name not in BEFORE_TURN for step in move.steps)
            if begun != (slot is not None and slot.taken) or (not migrates and slot is not None):
                phase = "does not move" if move is None else f"is in phase {move.phase}"
                has = "no slot" if slot is None else "a slot" if slot.taken else "a place in the line"
                yield f"{job.ref} {phase}, and has {has}"
        yield from (f"the deleted job {uid} has a slot" for uid in found)

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """What moves have left behind once all is quiet."""
        for job in self._world.watcher.jobs.values():
            if job.status.move is not None:
                yield f"{job.ref} still moves: {job.status.move.phase} of migration/{job.status.move.migration}"
        for agent in self._world.nodes:
            for process in agent.machine.processes.values():
                if process.facts.state == "prepared":
                    yield f"{process.facts.id} is still prepared on {agent.name}"
                elif process.running and not process.output.flows:
                    yield f"{process.facts.id} runs on {agent.name} and puts nothing out"
        for claim in ledger.list_allocations(tx):
            job_ = self._world.watcher.jobs.get(claim.uid)
            if job_ is not None and job_.status.phase == "running" and job_.status.instance_id != claim.instance:
                yield f"{claim.id} is a claim of an instance that {job_.ref} has left"
