"""Invariants of stopping a healthy instance, judged by the machines, so that a silent node's jobs count too.

1. The server gives up a ready instance only with a permit, or for a cause that waives every rule.
2. A protected job's instance ends only for a cause that waives protection, and never for a voluntary move of a job
   whose address it uses.
3. An update gives up the old instance only if the new one can start.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.kinds.job.core.instances import wanted
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import changed_peers
from rmctl.resources.names import job_display_name
from rmctl.resources.quantities import milli
from rmctl.resources.records.effect import EffectRecord
from rmctl.store.notifications import ResourceWritten
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.jobs.loss_laws import LostNodes, is_protected
from tests.simulation.model.machine import Process, lacks_image_or_secret
from tests.simulation.promises import WrongStop

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

LAST_PHASES = ("cutover", "stoppingSource")
"""A move that has entered one of these may be past its point of no return."""


class StopLaws(LostNodes):
    """Judges an instance when the server decides to end it. The command may follow much later."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._given_up: set[str] = set()
        self._moved_despite: dict[tuple[str, str | None, str | None], set[str]] = {}
        """By the job, source and target of each voluntary move, the instances that were protected at the time."""

    def notified(self, note: object) -> None:
        super().notified(note)
        match note:
            case ResourceWritten(resource=Job() as job, before=Job() as before) if not job.deleting:
                instance, move = wanted(job.uid, before.status), job.status.move
                is_leaving = move is not None and move.source == instance and move.phase in LAST_PHASES
                if is_leaving or instance != wanted(job.uid, job.status):
                    self._judge(before, job, instance)
                else:
                    self._given_up.discard(instance)  # its move was aborted
            case _:
                pass

    def command_issued(self, command: EffectRecord) -> None:
        job = self.world.watcher.jobs.get(command.uid)
        if command.kind == "StopJob" and job is not None and command.request["instance"] == wanted(job.uid, job.status):
            self._judge(job, job, command.request["instance"])

    def check(self) -> None:
        jobs = (self.world.watcher.jobs.get(process.facts.uid) for process in self.world.processes())
        self.world.counts["checks of protected jobs"] += any(job and is_protected(self.world, job) for job in jobs)

    def _judge(self, before: Job, job: Job, instance: str) -> None:
        process = next((each for each in self.world.processes() if each.facts.id == instance), None)
        if instance in self._given_up or process is None:
            return
        self._given_up.add(instance)
        if process.facts.node in self.lost:  # LossLaws requires a replacement or a deadline instead
            return
        if process.is_known_ready and not self._waives_every_rule(before, process):
            self.world.counts["voluntary stops"] += 1
            self._note_move(before, job, instance)
            for problem in self._problems(before, job, process):
                self.world.fail(WrongStop(f"{job.ref} gives up its ready instance on {process.facts.node}{problem}"))

    def _problems(self, before: Job, job: Job, process: Process) -> Iterator[str]:
        permits = (job.status.disruption, before.status.disruption)
        permit = next((each for each in permits if each is not None and each.instance == process.facts.id), None)
        has_new_addresses = permit is not None and permit.cause == "addresses" and self._must_follow(before, process)
        is_urgent = self.world.watcher.disruptions.is_forced(before)
        if is_protected(self.world, job) and not (is_urgent or has_new_addresses):
            yield ", although it is protected"
        if permit is None and not self._has_ready_successor(job, process):
            yield " without a permit"
        is_update = run_fingerprint(job.spec) != run_fingerprint(process.command.spec) and job.spec.active
        if is_update and permit is not None and permit.cause == "update" and not is_urgent:
            yield from (f" for an update that cannot start: {obstacle}" for obstacle in self._obstacles(job))

    def _note_move(self, before: Job, job: Job, instance: str) -> None:
        move, watcher = job.status.move, self.world.watcher
        if move is None or move.source != instance or watcher.disruptions.is_forced(before):
            return
        self._moved_despite[job_display_name(job.name), move.source_node, move.target_node] = {
            process.facts.id
            for process in self.world.processes()
            if (user := watcher.jobs.get(process.facts.uid)) and is_protected(self.world, user)
            if ready_instance(user) == process.facts.id
        }

    def _must_follow(self, job: Job, process: Process) -> bool:
        """Whether one of its addresses has changed other than by a move that could have waited."""
        for key in changed_peers(job.spec.peers, job.status.peers):
            moves = ((place.job, place.moved_from, place.node) for place in job.spec.peers[key])
            if not any(process.facts.id in self._moved_despite.get(move, ()) for move in moves):
                return True
        return False

    def _waives_every_rule(self, job: Job, process: Process) -> bool:
        """`onDemotion: restart` follows every switch. FailoverLaws checks that a planned one was allowed."""
        disruptions = self.world.watcher.disruptions
        is_demoted = disruptions.is_demoted(job, process.facts.id)
        return is_demoted or disruptions.waives_every_rule(job) or self._is_left_behind(job, process)

    def _is_left_behind(self, job: Job, process: Process) -> bool:
        """Whether a co-located job has given up its instance to move, or has started on another machine."""
        for other in self.world.watcher.jobs.values():
            if (other.owner, other.spec.role) != (job.owner, job.spec.role):
                continue
            move = other.status.move
            has_left = move is not None and not move.is_finished and move.source in self._given_up
            nodes = {each.facts.node for each in self.world.processes() if each.facts.uid == other.uid}
            if other.spec.job_name in job.spec.co_locate_with and (has_left or nodes - {process.facts.node}):
                return True
        return False

    def _has_ready_successor(self, job: Job, process: Process) -> bool:
        """A permit lasts until the job is ready again, so one that a move takes only at its switch is never stored."""
        move = job.status.move
        if move is None or move.source != process.facts.id:
            return False
        successor = self.world.find_process(move.target_node, move.target)
        if successor is None:
            return False
        has_unreported_crash = not (successor.alive or successor.exit_acknowledged)
        return successor.is_ready or (has_unreported_crash and successor.facts.ready_at is not None)

    def _obstacles(self, job: Job) -> Iterator[str]:
        """Only what is certain: a protected job keeps its claims, whatever else may happen."""
        if lacks_image_or_secret(job.spec):
            yield "its image or secret is missing"
        nodes = [node for node in self.world.nodes if job.spec.node in (None, node.name)]
        may_launch = self.world.machines.cloud is not None and job.spec.node is None
        if nodes and not may_launch and not any(self._could_fit(job, node) for node in nodes):
            yield "it fits on no machine beside the protected jobs"

    def _could_fit(self, job: Job, node: SimAgent) -> bool:
        staying = [
            process
            for process in node.machine.alive()
            if process.is_known_ready and process.facts.id not in self._given_up
            if (other := self.world.watcher.jobs.get(process.facts.uid)) and other.uid != job.uid
            if is_protected(self.world, other) and not self.world.watcher.disruptions.waives_every_rule(other)
        ]
        needs = job.spec.requirements
        used = sum(process.command.capacity_milli for process in staying)
        taken = {port for process in staying for port in process.facts.ports}
        has_room = used + milli(needs.required_capacity) <= node.inventory.capacity_milli
        return has_room and taken.isdisjoint(needs.required_host_ports)
