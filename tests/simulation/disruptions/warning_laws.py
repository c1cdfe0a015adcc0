"""A job with a `warning` gets it before any planned stop, and so does every other rank of its gang."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.kinds.job import Job
from rmctl.resources.records.effect import EffectRecord
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import WrongStop

if TYPE_CHECKING:
    from tests.simulation.world import World


class WarningLaws(Laws):
    """The server's state says whether a stop is planned. The machine says whether the process was warned."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._planned: dict[str, bool] = {}
        """For each instance that has been told to stop, whether all of its stops were planned."""
        self._planned_attempts: set[tuple[str | None, str, int, int]] = set()

    def command_issued(self, command: EffectRecord) -> None:
        job = self.world.watcher.jobs.get(command.uid)
        if job is None or job.spec.warning is None:
            return
        instances = [slot["instance"] for slot in command.request.get("slots", ()) if "batch" not in slot]
        for instance in [command.request["instance"]] if command.kind == "StopJob" else instances:
            process = self.world.find_process(command.target, instance)
            is_planned = process is not None and process.running and self._is_planned(job, process)
            self._planned[instance] = self._planned.get(instance, True) and is_planned

    def _is_planned(self, job: Job, process: Process) -> bool:
        status, node = job.status, process.facts.node
        if job.deleting or not job.spec.active or status.cancellation or status.requeuing or status.requests:
            return False
        claim = self.world.watcher.allocations.get(process.facts.id)
        if claim is None:  # its node was lost, and has returned
            return False
        if process.slot is not None:
            return self.world.watcher.drains.evicts(job, node) and job.spec.rerun_at is None
        last, permit = status.last_exit, status.disruption
        is_evicted = last is not None and last.attempt == process.facts.attempt and last.node == node
        is_evicted = is_evicted and last is not None and last.cause in ("evicted", "reclaimed", "preempted")
        attempt = (job.owner, job.spec.entry, status.run_generation, process.facts.attempt)
        if job.spec.gang_size is not None and is_evicted:
            self._planned_attempts.add(attempt)
        is_replaced = permit is not None and permit.instance == process.facts.id and permit.cause in ("move", "update")
        return is_evicted or is_replaced or attempt in self._planned_attempts

    def stopping(self, process: Process) -> None:
        has_work = process.slot is None or process.slot.task is not None
        if not (has_work and process.command.spec.warning and self._planned.get(process.facts.id)):
            return
        self.world.counts["planned stops of jobs with a warning"] += 1
        if not process.was_signalled:
            self.world.fail(WrongStop(f"{process.facts.id} is stopped on {process.facts.node} without its warning"))
