"""Invariants of the order in a bundle's rollout.

1. A protected job does not keep an unprotected peer from being updated.
2. A restart gives a version that has crashed to no serving peer, until the job that crashed has been ready with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import without
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import job_display_name
from rmctl.store.notifications import ResourceWritten
from rmctl.store.pauses import PAUSED
from tests.simulation.disruptions.drain_laws import ROUNDING_SECONDS
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.jobs.loss_laws import is_protected
from tests.simulation.laws import Laws
from tests.simulation.rollouts.rollout_laws import version_of
from tests.simulation.rollouts.versions import can_expand

if TYPE_CHECKING:
    from tests.simulation.world import World

MAX_HELD_CHECKS = 12


class TurnLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._held_checks: dict[str, int] = {}
        self._crashed: dict[str | None, str] = {}
        """By bundle UID, the job whose crash has halted the current spec."""

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Bundle() as bundle, before=Bundle() as before):
                self._bundle_written(before, bundle)
            case ResourceWritten(resource=Job() as job, before=Job() as before) if job.owner in self._crashed:
                self._job_written(before, job)
            case _:
                pass

    def _bundle_written(self, before: Bundle, bundle: Bundle) -> None:
        rollout = bundle.status.rollout
        is_edited = without(before.document, "restartedAt") != without(bundle.document, "restartedAt")
        is_undone = (bundle.spec.restarted_at or 0) < (before.spec.restarted_at or 0)
        if is_edited or is_undone or rollout.promoted or bundle.spec.update.strategy == "allAtOnce":
            self._crashed.pop(bundle.uid, None)
        elif rollout.halt is not None and rollout.halt.reason == "Failed" and before.status.rollout.halt is None:
            self._crashed[bundle.uid] = rollout.halt.job

    def _job_written(self, before: Job, job: Job) -> None:
        crashed = next((each for each in self._jobs(job.owner) if each.name == self._crashed[job.owner]), None)
        now = self.world.scheduler.now + ROUNDING_SECONDS
        if crashed is None or crashed.spec.is_over(now) or ready_instance(crashed):
            del self._crashed[job.owner]
        elif version_of(before.spec) != version_of(job.spec):
            if crashed.uid == job.uid:
                del self._crashed[job.owner]
            elif version_of(job.spec) == version_of(crashed.spec) and self.world.readiness.is_serving(before):
                self.world.fail(f"{job.ref} receives the version that has crashed on {crashed.ref}")

    def check(self) -> None:
        bundles = (owner for owner in self.world.watcher.owners.values() if isinstance(owner, Bundle))
        held = [name for bundle in bundles for name in self._held_up(bundle)] if self.world.server else []
        self._held_checks = {name: self._held_checks.get(name, 0) + 1 for name in held}
        for name, checks in self._held_checks.items():
            if checks > MAX_HELD_CHECKS:
                self.world.fail(f"the update of {name} is waiting only for the protection of a peer")

    def _held_up(self, bundle: Bundle) -> Iterator[str]:
        rollout = bundle.status.rollout
        if not bundle.status.held or rollout.is_in_doubt or any(group.retrial for group in rollout.groups.values()):
            return
        jobs = [job for job in self._jobs(bundle.uid) if not job.spec.runs_to_completion]
        if not all(map(ready_instance, jobs)) or any(PAUSED in each.annotations for each in (bundle, *jobs)):
            return
        waiting = [job for job in jobs if job.status.deferred is not None]
        if not all(job.status.deferred.reason == "Protected" and is_protected(self.world, job) for job in waiting):
            return
        with self.world.committed() as tx:
            entries = {job.spec.entry for job in waiting} if can_expand(tx, bundle) else set()
        free = (job for job in jobs if job.spec.entry in entries and not is_protected(self.world, job))
        yield from (job.name for job in free if job.spec.active and job_display_name(job.name) in bundle.status.held)

    def _jobs(self, owner: str | None) -> list[Job]:
        return [job for job in self.world.watcher.jobs.values() if job.owner == owner and not job.deleting]
