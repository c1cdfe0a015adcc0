"""Invariants of time limits: a job that reached its limit is not retried, and holds its capacity until it has ended."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.kinds.job.instances import wanted
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.store.notifications import Reserved, ResourceWritten
from tests.simulation.laws import Laws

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
        if was_wanted and is_same_run and status.verdict is None:
            self.world.fail(f"{job.ref} is restarted after its time limit")

    def committed(self, notes: Sequence[object]) -> None:
        """Jobs never overcommit a node, even after an allocation's estimated end."""
        allocations = self.world.watcher.allocations.values()
        for node in sorted({note.allocation.node for note in notes if isinstance(note, Reserved)}):
            used = sum(
                claim.capacity_milli for claim in allocations if claim.node == node and claim.reservation is None
            )
            if used > self.world.profile.capacity_milli:
                self.world.fail(f"{node} has {used} of {self.world.profile.capacity_milli} allocated")
