"""Invariants of jobs that stop together, judged by the processes on the machines.

1. A job's stop is not issued while a job that names it in `after`, and stops with it, still has time to exit.
2. It is issued once no such process remains.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.kinds.job.core.instances import wanted
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.effect import EffectRecord
from rmctl.store.notifications import ResourceWritten
from tests.simulation.disruptions.disruption_laws import ROUNDING_SECONDS
from tests.simulation.laws import Grace
from tests.simulation.model.machine import Process
from tests.simulation.storage.replica_laws import LossAware

if TYPE_CHECKING:
    from tests.simulation.world import World

LAG_SECONDS = 15.0


class StopOrderLaws(LossAware):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._given_up_at: dict[str, float] = {}
        self._needless = Grace(world, LAG_SECONDS)

    def notified(self, note: object) -> None:
        super().notified(note)
        if isinstance(note, ResourceWritten) and isinstance(job := note.resource, Job) and note.before is not None:
            instance = wanted(job.uid, note.before.status)
            if job.deleting or instance != wanted(job.uid, job.status):
                self._given_up_at.setdefault(instance, self.world.scheduler.now)

    def command_issued(self, command: EffectRecord) -> None:
        job = self.world.watcher.jobs.get(command.uid)
        if command.kind != "StopJob" or job is None:
            return
        process = self.world.find_process(command.target, command.request["instance"])
        if process is None or not process.is_known_ready or self._is_urgent(job, process):
            return
        waited = self.world.scheduler.now - self._given_up_at.get(process.facts.id, self.world.scheduler.now)
        for dependent in self._dependents(job):
            if not _stop_together(job, dependent, process):
                continue
            self.world.counts["stops after a dependent"] += 1
            is_running = any(self._is_heard(each) for each in self._processes_of(dependent))
            if is_running and waited < dependent.spec.stop_grace_seconds:
                self.world.fail(f"{job.ref} issues {command.description} while {dependent.ref} is still running")

    def check(self) -> None:
        self._needless.observe(self._list_needless_waits())

    def _list_needless_waits(self) -> Iterator[str]:
        jobs = self.world.watcher.jobs.values()
        waiting = [job for job in jobs if any(stop.dependents for stop in job.status.pending_stops)]
        if all(self._is_connected(node.name) for node in self.world.nodes):
            for job in waiting:
                replica = (other for other in jobs if other.owner == job.owner and other.spec.after)
                if not any(self._processes_of(other) for other in replica if other is not job):
                    yield f"{job.ref} is waiting for dependents that have exited"

    def _dependents(self, job: Job) -> Iterator[Job]:
        for other in self.world.watcher.jobs.values():
            if (other.owner, other.spec.role) == (job.owner, job.spec.role) and job.spec.entry in other.spec.after:
                yield other

    def _processes_of(self, job: Job) -> list[Process]:
        return [process for process in self.world.processes() if process.facts.uid == job.uid]

    def _is_urgent(self, job: Job, process: Process) -> bool:
        watcher, instance = self.world.watcher, process.facts.id
        has_deadline = (
            watcher.disruptions.is_forced(job) or watcher.drains.forced_share_elapsed(process.facts.node) >= 0
        )
        is_over = job.spec.is_over(self.world.scheduler.now + ROUNDING_SECONDS)
        is_evicted = job.status.disruption is not None and job.status.disruption.cause == "eviction"
        is_demoted = watcher.disruptions.is_demoted(job, instance)
        return has_deadline or is_over or is_evicted or is_demoted or instance in self.written_off

    def _is_heard(self, process: Process) -> bool:
        """Whether the server knows that the process has started, and can reach it."""
        has_started = process.acknowledged is not None and process.acknowledged.ready_at is not None
        is_responsive = self._is_connected(process.facts.node) and self.world.watcher.is_responsive(process.facts.node)
        return has_started and is_responsive and process.facts.id not in self.written_off

    def _is_connected(self, name: str) -> bool:
        node = self.world.node(name)
        return node.link.open and node.connected_for() > 1.0


def _stop_together(job: Job, dependent: Job, process: Process) -> bool:
    """Whether both are being deleted, were stopped by one command, or are moving as a group without an overlap."""
    if job.deleting or not job.spec.active:
        is_stopped = not dependent.spec.active and dependent.spec.restarted_at == job.spec.restarted_at is not None
        return dependent.deleting if job.deleting else is_stopped
    moves = (job.status.move, dependent.status.move)
    is_moving = all(move is not None and not move.is_finished and move.strategy == "stopThenStart" for move in moves)
    return is_moving and moves[0].source == process.facts.id and dependent.spec.job_name in job.spec.co_locate_with
