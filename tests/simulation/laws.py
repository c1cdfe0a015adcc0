"""The base class for a set of invariants that the watcher checks in some of the profiles."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.task_report import Task, TaskResult
from rmctl.store.db.transaction import Tx
from tests.simulation.promises import Harm

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.model.machine import Process
    from tests.simulation.world import World


class Laws:
    """A subclass overrides the hooks that it needs, and reports a violation with `world.fail`."""

    def __init__(self, world: World) -> None:
        self.world = world

    def notified(self, note: object) -> None:
        """Called for each of a commit's notifications, in order, once the watcher's own state reflects it."""

    def command_issued(self, command: EffectRecord) -> None:
        """Called for each agent command that a commit has recorded, before `committed`."""

    def committed(self, notes: Sequence[object]) -> None:
        """Called at the end of each commit."""

    def check(self) -> None:
        """Called every few seconds."""

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        """Called just before a process starts."""

    def files_written(self, process: Process) -> None:
        """Called when a process has started, or its files have been rewritten."""

    def task_starting(self, slot: Process, task: Task) -> None:
        """Called just before a slot starts a task."""

    def task_ended(self, slot: Process, result: TaskResult) -> None:
        """Called when a task has ended, whether or not the server will learn of it."""

    def controlled(self, tx: Tx, ref: Ref, request: Control, *, is_new: bool) -> None:
        """Called in the transaction of each control request that the API accepts. `is_new` is False if it was moot."""

    def timing_out(self, process: Process, seconds: float) -> None:
        """Called when a process or its task is stopped at its time limit, after running for `seconds`."""

    def stopping(self, process: Process) -> None:
        """Called when the server's stop command first reaches a running process, after any warning."""

    def explains(self, job: Job) -> bool:
        """Return True if the job may stay in its current state forever, although the final checks would object."""
        return False

    def leftovers(self, tx: Tx) -> Iterable[str | Harm]:
        """Return the reasons why the fleet has not settled after the last fault."""
        return ()


class Grace:
    """Reports a problem that is seen in every periodic check for `seconds`, with no fault in that time."""

    def __init__(self, world: World, seconds: float) -> None:
        self._world, self._seconds = world, seconds
        self._since: dict[str | Harm, float] = {}

    def observe(self, problems: Iterable[str | Harm]) -> None:
        now = self._world.scheduler.monotonic
        self._since = {problem: self._since.get(problem, now) for problem in problems}
        for problem, since in self._since.items():
            if min(now - since, self._world.seconds_since_fault()) > self._seconds:
                self._world.fail(problem)
