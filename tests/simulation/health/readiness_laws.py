"""What the machines say about readiness, for every profile's invariants.

An invariant that protects a job asks `is_serving`, so that a status which understates it excuses nothing. One that lets
the server rely on a job asks what the server knew, which these invariants keep from overstating it:

1. The status calls an instance ready only after its machine did.
2. It follows within seconds when the machine reports that the instance is no longer ready.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.agent_report import Instance
from rmctl.store.notifications import ResourceWritten
from tests.simulation.laws import Grace, Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import FalseGreen, Harm

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

STATUS_LAG_SECONDS = 8.0


def ready_instance(job: Job | None) -> str | None:
    """Return the instance that the job's status reports as ready, even if it runs an older spec."""
    if job is None or job.status.phase != "running":
        return None
    ready = conditions.find(job.status.conditions, "Ready")
    return job.status.instance_id if job.status.kept or (ready is not None and ready.status == "True") else None


class ReadinessLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._started: dict[str, Process] = {}
        """By instance ID. A machine forgets its processes when it is wiped."""
        self._learned: dict[str, Instance] = {}
        """Each instance's real state when its job was last called ready."""
        self._stale = Grace(world, STATUS_LAG_SECONDS)

    def is_serving(self, job: Job) -> bool:
        """Whether the job's process has been ready ever since the server learned so, even if its node is now silent."""
        process = self._started.get(job.status.instance_id or "")
        return process is not None and process.is_ready and self._learned.get(process.facts.id) is process.facts

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        self._started[command.instance] = agent.machine.processes[command.instance]
        self.world.counts["finite starts"] += command.spec.runs_to_completion

    def notified(self, note: object) -> None:
        """A cron job is Ready while it is waiting for its next run, and an array once it has a slot."""
        if not (isinstance(note, ResourceWritten) and isinstance(job := note.resource, Job)):
            return
        if job.spec.tasks is not None or job.spec.is_cron or (instance := ready_instance(job)) is None:
            return
        process = self._started.get(instance)
        if process is None or process.facts.ready_at is None:
            self.world.fail(FalseGreen(f"{job.ref} is called ready, but {instance} has never been ready"))
        else:
            self._learned[instance] = process.facts

    def check(self) -> None:
        self._stale.observe(self._disagreements())

    def _disagreements(self) -> Iterator[str | Harm]:
        for job in self.world.watcher.jobs.values():
            process = self._started.get(ready_instance(job) or "")
            if process is not None and process.acknowledged is process.facts and not process.is_ready:
                text = f"{job.ref} is called ready, but its machine has reported {process.facts.id} as not ready"
                yield FalseGreen(text)
