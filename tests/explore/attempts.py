"""A record of every attempt that the simulated machines have run, which is what the promises judge."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.job_fields.survivor import StartStamp
from rmctl.resources.records.task_report import Task, TaskResult
from tests.simulation.laws import Laws
from tests.simulation.model.agent import SimAgent
from tests.simulation.model.machine import Process
from tests.simulation.world import World


@dataclass(eq=False)
class Attempt:
    """One execution of a job, or of an array's task."""

    process: Process
    task: int | None
    outcome: str = "running"
    """Becomes `succeeded`, `failed`, or `stopped` as soon as rmctl signals it."""
    started_beside: list[Attempt] = field(default_factory=list)
    """The job's live attempts that nothing had replaced when this one started."""
    known_failures: set[str] = field(default_factory=set)
    """The versions whose failure the server had acknowledged when this attempt ended or was replaced."""
    was_last_ready: bool = False
    """Whether no other job of its entry was ready when it was stopped."""
    is_cut_off: bool = False
    """Whether it was running when its node was cut off. Cleared at the end of the event that reconnects the node."""
    is_replaced: bool = False
    """Whether another node has taken over while it was cut off."""
    is_protected: bool = False

    @property
    def job(self) -> str:
        return self.process.facts.job

    @property
    def entry(self) -> str:
        return self.process.command.spec.entry

    @property
    def node(self) -> str:
        return self.process.facts.node

    @property
    def version(self) -> str:
        return self.process.command.spec.parameters["version"]

    @property
    def restarted_at(self) -> float | None:
        return StartStamp.model_validate_json(self.process.command.stamp).restarted_at

    def __str__(self) -> str:
        task = "" if self.task is None else f" task {self.task}"
        return f"{self.job}{task} ({self.version}) on {self.node}"


class Attempts(Laws):
    """`started` and `stopped` hold the attempts that the promises have not judged yet."""

    def __init__(self, world: World, log: Callable[[str], None]) -> None:
        super().__init__(world)
        self.all: list[Attempt] = []
        self.started: list[Attempt] = []
        self.stopped: list[Attempt] = []
        self._cut_nodes: set[str] = set()
        self._log = log
        self._watched: set[str] = set()
        for node in world.nodes:
            self._watch(node)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        self._watch(agent)  # it may be a new cloud instance

    def _watch(self, node: SimAgent) -> None:
        if node.name not in self._watched:
            self._watched.add(node.name)
            node.machine._changed = partial(self._process_changed, node.machine._changed)

    def running(self, job: str | None = None) -> list[Attempt]:
        return [each for each in self.all if each.outcome == "running" and job in (None, each.job)]

    def ready(self, job: str | None = None) -> list[Attempt]:
        return [each for each in self.running(job) if each.process.is_ready]

    def before(self, attempt: Attempt) -> list[Attempt]:
        """Return the earlier attempts of the same job or task, oldest first."""
        earlier = self.all[: self.all.index(attempt)]
        return [each for each in earlier if (each.job, each.task) == (attempt.job, attempt.task)]

    def cut_off(self, node: str) -> None:
        self._cut_nodes.add(node)
        for attempt in self.running():
            attempt.is_cut_off |= attempt.node == node

    def end_event(self) -> None:
        self.started.clear()
        self.stopped.clear()
        self._cut_nodes = {node.name for node in self.world.nodes if not node.link.open}
        for attempt in self.all:
            attempt.is_cut_off &= attempt.node in self._cut_nodes

    def task_starting(self, slot: Process, task: Task) -> None:
        self._start(Attempt(slot, task.index))

    def task_ended(self, slot: Process, result: TaskResult) -> None:
        self._end(slot, "succeeded" if result.code == 0 else "failed")

    def _process_changed(self, report: Callable[[Process], None], process: Process) -> None:
        match process.facts.state:
            case "running" if process.slot is None and all(each.process is not process for each in self.all):
                self._start(Attempt(process, None))
            case "stopping":
                self._end(process, "stopped")
            case "exited":
                self._end(process, "succeeded" if process.facts.code == 0 else "failed")
                self._note_erased_results(process)
        report(process)

    def _note_erased_results(self, process: Process) -> None:
        """A reset erases a task's unsynced result, like its output. Unless that was reported, no evidence remains."""
        if process.slot is None or not process.slot.progress.uncertain:
            return
        for attempt in [each for each in self.all if each.process is process and each.outcome == "succeeded"][-1:]:
            if attempt.is_cut_off:
                attempt.outcome = "failed"
                self._log(f"machine  {attempt} lost its result")

    def _start(self, attempt: Attempt) -> None:
        self.all.append(attempt)
        self.started.append(attempt)
        self._log(f"machine  {attempt} started")
        for old in self.before(attempt):
            if old.outcome == "running" and not old.is_replaced:
                old.known_failures = self._list_known_failures()
            if old.process.alive and not old.is_replaced:
                attempt.started_beside.append(old)
            # A start that was sent to another silent node arrives only when both nodes return.
            was_sent_in_silence = not self.world.node(old.node).link.open or attempt.node in self._cut_nodes
            old.is_replaced |= old.is_cut_off and old.node != attempt.node and was_sent_in_silence

    def _end(self, process: Process, outcome: str) -> None:
        attempt = next((each for each in self.running() if each.process is process), None)
        if attempt is None:
            return
        attempt.outcome = outcome
        if not attempt.is_replaced:
            attempt.known_failures = self._list_known_failures()
        self._log(f"machine  {attempt} {outcome}")
        if outcome == "stopped":
            was_ready = process.facts.ready_at is not None and process.facts.ready
            attempt.was_last_ready = was_ready and all(each.entry != attempt.entry for each in self.ready())
            self.stopped.append(attempt)

    def _list_known_failures(self) -> set[str]:
        return {each.version for each in self.all if each.outcome == "failed" and each.process.exit_acknowledged}
