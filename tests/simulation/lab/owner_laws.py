"""Invariants of shared machines: a personal job runs only its owner's code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from tests.simulation.lab.lab_api import OWNERS
from tests.simulation.laws import Laws
from tests.simulation.promises import LimitPassed

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent


class OwnerLaws(Laws):
    """A command's first word is its author, and so is the variable AUTHOR."""

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        job, spec = self.world.watcher.jobs.get(command.job_uid), command.spec
        if job is None:
            return
        owner, starts = OWNERS.get(job.project), f"{job.ref} of {job.project} starts"
        if spec.owner != owner:
            self.world.fail(LimitPassed(f"{starts} as {spec.owner or 'the agent'}"))
        if owner is None:
            if agent.has_driver("owner") and spec.image is None:
                self.world.fail(LimitPassed(f"{starts} as root on {agent.name}"))
            return
        self.world.counts["personal starts"] += 1
        if not agent.has_driver("owner"):
            self.world.fail(LimitPassed(f"{starts} on {agent.name}, which is not an owner node"))
        if others := {spec.command[0], spec.env.get("AUTHOR", owner)} - {owner}:
            self.world.fail(LimitPassed(f"{starts} with a command that {min(others)} wrote"))
