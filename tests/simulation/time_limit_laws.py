"""Invariants of time limits: a job that reached its limit is not retried, and holds its capacity until it has ended."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.resources.kinds.job import Job
from rmctl.store.notifications import Reserved, ResourceWritten
from tests.simulation.laws import Laws


class TimeLimitLaws(Laws):
    def notified(self, note: object) -> None:
        if isinstance(note, ResourceWritten) and isinstance(job := note.resource, Job):
            last, status = job.status.last_exit, job.status
            if last is not None and last.cause == "timeLimit" and status.phase == "backoff" and status.owes_restart:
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
