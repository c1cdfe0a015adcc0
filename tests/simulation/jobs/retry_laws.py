"""Invariants of services that keep trying."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.resources.kinds.job import Job
from rmctl.store.db.transaction import Tx
from tests.simulation.jobs.job_episodes import RETRY_SECONDS
from tests.simulation.laws import Grace, Laws
from tests.simulation.model.machine import Process, always_exits
from tests.simulation.promises import Harm, NotServing

if TYPE_CHECKING:
    from rmctl.controllers.providers.agent_commands import StartJob
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

PROOF_SECONDS = 60.0


class RetryLaws(Laws):
    """A job that a machine has kept ready for a minute, in any version, is not left down unless it sets a limit."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._down = Grace(world, RETRY_SECONDS + 5)
        self._ready_since: dict[str, float] = {}
        self._proven: set[str] = set()
        """The UIDs of the jobs that have been ready for a minute."""

    def check(self) -> None:
        if "dependency_outage" not in self.world.mix.traits:
            return
        now = self.world.scheduler.monotonic
        self._down.observe(self._list_unrecovered())
        ready = [process for process in self.world.processes() if process.is_known_ready and self._is_heard(process)]
        self._ready_since = {process.facts.id: self._ready_since.get(process.facts.id, now) for process in ready}
        for process in ready:
            job = self.world.watcher.jobs.get(process.facts.uid)
            if job is not None and now - self._ready_since[process.facts.id] > PROOF_SECONDS:
                self._proven.add(job.uid)

    def _is_heard(self, process: Process) -> bool:
        node = self.world.node(process.facts.node)
        return node.link.open and node.connected_at is not None

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        job = self.world.watcher.jobs.get(command.job_uid)
        if job is None or job.status.verdict is None or job.status.retry is None:
            return
        self.world.counts["tries"] += 1
        if not (self._sets_no_limit(job) or job.spec.requirements.after_restart_limit == "retry"):
            self.world.fail(f"{job.ref} sets a limit, but is tried again")

    def _sets_no_limit(self, job: Job) -> bool:
        return job.spec.entry == "web" and "dependency_outage" in self.world.mix.traits

    def _list_unrecovered(self) -> Iterator[str | Harm]:
        for job in self.world.watcher.jobs.values():
            status = job.status
            is_at_limit = status.verdict is not None and status.verdict.reason == "RestartCeiling"
            if not (is_at_limit and self._sets_no_limit(job) and job.spec.active) or status.ended:
                continue
            is_proven = job.uid in self._proven and not always_exits(job.spec)
            has_process = any(process.facts.uid == job.uid for process in self.world.processes())
            if is_proven and has_process:
                yield f"{job.ref} runs, but is still marked as failed"
            elif is_proven and status.phase == "dropped":
                yield NotServing(f"{job.ref} has not been tried again after attempt {status.attempt - 1}")

    def leftovers(self, tx: Tx) -> Iterator[str | Harm]:
        return self._list_unrecovered()
