"""The invariant of `after`: no version of a job starts before its dependencies were satisfied."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.rollout import RolloutProgress
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.laws import Laws
from tests.simulation.rollouts.versions import has_version

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

PHASES = {"ready": ("completed",), "completed": ("completed",), "ended": ("completed", "dropped")}


class DependencyLaws(Laws):
    """The checks restate the rule for siblings, and compare each dependency with the bundle's stored spec."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._satisfied: set[tuple[str, object]] = set()
        """The (job UID, version) pairs whose dependencies were satisfied at some point."""

    def notified(self, note: object) -> None:
        if isinstance(note, ResourceWritten) and isinstance(note.resource, Job | Bundle):
            for job in self.world.watcher.jobs.values():
                if job.spec.after and self._is_satisfied(job):
                    self._satisfied.add((job.uid, job.spec.parameters.get("version")))

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        job = self.world.watcher.jobs.get(command.job_uid)
        if job is None or not job.spec.after:
            return
        self.world.counts["starts after a dependency"] += 1
        if (job.uid, command.spec.parameters.get("version")) not in self._satisfied:
            self.world.fail(f"{job.ref} starts as {command.instance}, but {job.spec.after} was never satisfied")

    def explains(self, job: Job) -> bool:
        return is_waiting_for_job(job)

    def leftovers(self, tx: Tx) -> Iterator[str]:
        for job in self.world.watcher.jobs.values():
            owner = self.world.watcher.owners.get(job.owner or "")
            if job.status.kept and owner is not None and _holds_updates(owner.status.rollout):
                continue
            if is_waiting_for_job(job) and self._is_satisfied(job):
                yield f"{job.ref} is still waiting, although {job.spec.after} is satisfied"

    def _is_satisfied(self, job: Job) -> bool:
        bundle = self.world.watcher.owners.get(job.owner or "")
        for key, goal in job.spec.after.items():
            name, is_foreign, entry = key.partition("/")
            jobs = self.world.watcher.jobs.values() if is_foreign else ()
            members = [other for other in jobs if (other.spec.bundle, other.spec.entry) == (name, entry)]
            if is_foreign and not (members and all(_has_reached(member, goal) for member in members)):
                return False
        if not isinstance(bundle, Bundle):
            return False
        replica = {
            other.spec.job_name: other for other in self.world.watcher.jobs.values() if _same_replica(job, other)
        }
        return all(
            (other := replica.get(name)) is not None
            and has_version(other, entry)
            and (other.spec.is_cron or (other.spec.restarted_at or 0) >= (bundle.spec.restarted_at or 0))
            and other.spec.history_generation == bundle.history_generation
            and _has_reached(other, job.spec.after[entry.job_name])
            for entry in bundle.spec.jobs
            if entry.job_name in job.spec.after
            for name in entry.members
        )


def _same_replica(job: Job, other: Job) -> bool:
    return (job.owner, job.spec.role) == (other.owner, other.spec.role)


def _holds_updates(rollout: RolloutProgress) -> bool:
    return rollout.halt is not None or (rollout.suspended is not None and rollout.suspended.reason == "Canary")


def _has_reached(job: Job, goal: str) -> bool:
    if goal == "settled":
        status = job.status
        is_down = status.has_slow_start or status.consecutive_failures or status.phase in ("dormant", "dropped")
        return bool(is_down) or status.ready_at is not None or _has_reached(job, "ready")
    is_ready = goal == "ready" and ready_instance(job) is not None and not job.status.kept
    return job.status.run_fingerprint == run_fingerprint(job.spec) and (is_ready or job.status.phase in PHASES[goal])


def is_waiting_for_job(job: Job) -> bool:
    ready = conditions.find(job.status.conditions, "Ready")
    return ready is not None and ready.reason == "WaitingForJob"
