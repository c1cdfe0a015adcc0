"""Invariants of time limits: a job gets the time that its status shows, and only a requeue runs it again after that."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.kinds.job.core.instances import wanted
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.store.notifications import Reserved, ResourceWritten
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import LimitPassed, RanTwice, WrongStop

if TYPE_CHECKING:
    from tests.simulation.world import World


class TimeLimitLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._statuses: dict[str, JobStatus] = {}

    def notified(self, note: object) -> None:
        """The decision that records the desired instance's exit at its limit fails the job, or begins another run."""
        if not (isinstance(note, ResourceWritten) and isinstance(job := note.resource, Job)):
            return
        status, last = job.status, job.status.last_exit
        before, self._statuses[job.uid] = self._statuses.get(job.uid), status
        if before is None or last is None or last.cause != "timeLimit" or last == before.last_exit:
            return
        was_wanted = before.instance_id == wanted(job.uid, before) and last.attempt == before.attempt
        is_same_run = status.run_generation == before.run_generation and job.spec.active and not job.deleting
        is_requeued = any((each.action, each.attempt) == ("requeue", last.attempt) for each in before.requests)
        gang = (other for other in self.world.watcher.jobs.values() if job.spec.gang_size and other.owner == job.owner)
        is_stopped = any(other.spec.entry == job.spec.entry and not other.spec.active for other in gang)
        if was_wanted and is_same_run and status.verdict is None and not (is_requeued or is_stopped):
            self.world.fail(RanTwice(f"{job.ref} is restarted after its time limit"))

    def timing_out(self, process: Process, seconds: float) -> None:
        """An instance that the server has given up on is no longer the subject of the job's status."""
        self.world.counts["timeouts"] += 1
        job, instance = self.world.watcher.jobs.get(process.facts.uid), process.facts.id
        if job is None or instance not in self.world.watcher.allocations or job.deleting:
            return
        if process.slot is None and instance != wanted(job.uid, job.status):
            return
        shown = job.status.time_limit_seconds
        if shown is None and job.status.phase == "starting":
            return  # no server has run since the start was recorded
        if shown is None or seconds < shown:
            text = f"{job.ref} times out after {seconds:g} s, but its status shows a limit of {shown}"
            self.world.fail(WrongStop(text))

    def committed(self, notes: Sequence[object]) -> None:
        """Jobs never overcommit a node, even after an allocation's estimated end."""
        allocations = self.world.watcher.allocations.values()
        for node in sorted({note.allocation.node for note in notes if isinstance(note, Reserved)}):
            used = sum(
                claim.capacity_milli for claim in allocations if claim.node == node and claim.reservation is None
            )
            if used > self.world.capacity_of(node):
                self.world.fail(LimitPassed(f"{node} has {used} of {self.world.capacity_of(node)} allocated"))
