"""Invariants of `endDateTime`: a job stops at its end, counts as completed, and never starts again."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.controllers.workloads.rollout.spec_fields import changed_fields
from rmctl.resources.instants import timestamp
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.effect import EffectRecord
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from tests.simulation.disruptions.disruption_laws import ROUNDING_SECONDS
from tests.simulation.laws import Laws
from tests.simulation.workloads.mix import BUNDLE

STOP_SECONDS = 10.0
"""A simulated instance exits within three seconds, whatever its grace period. The rest is for the stop to reach it."""


class EndTimeLaws(Laws):
    def notified(self, note: object) -> None:
        """Only the user moves an end: the undo of a rollout keeps it. An undo of only the end may postpone it."""
        if not (isinstance(note, ResourceWritten) and isinstance(bundle := note.resource, Bundle)):
            return
        before, mix = note.before, self.world.mix
        if mix is None or bundle.ref != BUNDLE or not isinstance(before, Bundle) or not before.status.rollout.is_active:
            return
        if (bundle.uid, bundle.generation) in mix.applied:
            return  # a server that has hung may store an apply after later ones
        end, previous = bundle.spec.end_of("web"), before.spec.end_of("web")
        changed = {field.name for field in changed_fields(before.document, bundle.document)}
        is_postponed = end is None or (previous is not None and timestamp(end) > timestamp(previous))
        if is_postponed and changed == {"endDateTime"}:
            return
        if end not in (previous, applied := mix.web.get("endDateTime", mix.bundle.get("endDateTime"))):
            self.world.fail(f"an undo moves the endDateTime of {bundle.ref} from {applied} to {end}")

    def command_issued(self, command: EffectRecord) -> None:
        job = self.world.watcher.jobs.get(command.uid)
        is_start = command.kind in ("PrepareJob", "StartJob")
        if job is not None and is_start and job.spec.is_over(self.world.scheduler.now - ROUNDING_SECONDS):
            self.world.fail(f"{job.ref} has reached its endDateTime, but issues {command.description}")

    def committed(self, notes: Sequence[object]) -> None:
        world = self.world
        if not world.counts["ends"] or world.seconds_since_fault() < STOP_SECONDS:
            return
        for node in (node for node in world.nodes if node.link.open and node.connected_for() > STOP_SECONDS):
            for process in node.machine.alive():
                job = world.watcher.jobs.get(process.facts.uid)
                if job is not None and (late := self._seconds_since_end(job)) > STOP_SECONDS:
                    world.fail(f"{process.facts.id} of {job.ref} is still running {late:.0f} s after its endDateTime")

    def leftovers(self, tx: Tx) -> Iterator[str]:
        for job in (job for job in self.world.watcher.jobs.values() if self._seconds_since_end(job) > 0):
            if job.status.phase != ("completed" if job.status.verdict is None else "dropped"):
                yield f"{job.ref} is {job.status.phase} after its endDateTime"
            if any(claim.uid == job.uid for claim in self.world.watcher.allocations.values()):
                yield f"{job.ref} holds capacity after its endDateTime"

    def _seconds_since_end(self, job: Job) -> float:
        """Reads the bundle, whose end must reach its jobs even during a rollout. Zero if there is no end."""
        owner = self.world.watcher.owners.get(job.owner or "")
        end = owner.spec.end_of(job.spec.entry) if isinstance(owner, Bundle) else None
        return 0.0 if end is None else self.world.scheduler.now - timestamp(end)
