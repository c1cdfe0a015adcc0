"""Invariants of a change that has reached a job with a ready process, and has had to wait.

1. Once the version has crashed on a peer and halted the rollout, no restart applies it while the job can run as it was.
2. While the job is protected, a probe that has been failing for less than a minute does not let the change through.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.store.notifications import ResourceWritten
from tests.simulation.disruptions.disruption_laws import same_group
from tests.simulation.jobs.loss_laws import is_protected
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import WrongStop
from tests.simulation.rollouts.rollout_laws import version_of

if TYPE_CHECKING:
    from tests.simulation.world import World

FLAP_SECONDS = 60.0


@dataclass
class WaitingChange:
    process: Process
    is_halted: bool = False
    was_protected: bool = False
    """Whether the process was protected when it was last seen to be ready."""


class WaitingChangeLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._waiting: dict[str, WaitingChange] = {}

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Job() as job, before=Job() as before):
                if run_fingerprint(job.spec) != run_fingerprint(before.spec):
                    self._changed(before, job)
                elif job.status.run_fingerprint == run_fingerprint(job.spec) and job.uid in self._waiting:
                    self._applied(before, job, self._waiting.pop(job.uid))
            case _:
                pass

    def check(self) -> None:
        for uid, change in self._waiting.items():
            if (job := self.world.watcher.jobs.get(uid)) is not None:
                change.is_halted = self._has_failed_on_peer(job)
                if change.process.is_known_ready:
                    change.was_protected = is_protected(self.world, job)

    def _changed(self, before: Job, job: Job) -> None:
        self._waiting.pop(job.uid, None)
        is_first = before.status.phase == "running" and before.status.run_fingerprint == run_fingerprint(before.spec)
        is_finite = job.spec.runs_to_completion or job.spec.schedule is not None
        if not is_first or is_finite or version_of(before.spec) == version_of(job.spec):
            return
        for process in self.world.processes():
            if process.facts.id == before.status.instance_id and process.is_known_ready and before.status.ready_at:
                self._waiting[job.uid] = WaitingChange(process)

    def _applied(self, before: Job, job: Job, change: WaitingChange) -> None:
        restarts, facts = before.status.restarts, change.process.facts
        has_restarts_left = restarts.ceiling is not None and restarts.last_hour < restarts.ceiling
        has_completed = job.status.ended or (facts.code == 0 and facts.cause == "exited")
        is_restart = before.status.move is None and has_restarts_left and not has_completed
        if is_restart and change.is_halted and self._has_failed_on_peer(job):
            self.world.fail(f"{job.ref} restarts with a version that has failed on a peer")
        is_flapping = facts.state == "ready" and not facts.ready and self.world.scheduler.now - facts.at < FLAP_SECONDS
        is_heard = self.world.watcher.is_responsive(facts.node) and before.status.instance_id == facts.id
        is_forced = self.world.watcher.disruptions.is_forced(before)
        if is_flapping and is_heard and change.was_protected and is_protected(self.world, job) and not is_forced:
            self.world.fail(WrongStop(f"{job.ref} is protected, and is updated because its probe has failed briefly"))

    def _has_failed_on_peer(self, job: Job) -> bool:
        owner = self.world.watcher.owners.get(job.owner or "")
        if not isinstance(owner, Bundle) or owner.spec.update.strategy == "allAtOnce":
            return False
        halt = owner.status.rollout.halt
        if halt is None or halt.reason != "Failed" or halt.job == job.name:
            return False
        if job.name in owner.status.rollout.fallen_back:  # its change leads back to the last good version
            return False
        return any(other.name == halt.job and same_group(job, other) for other in self.world.watcher.jobs.values())
