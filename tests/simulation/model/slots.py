"""Simulated slots: processes that run an array's tasks one at a time."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from rmctl.agent.errors import PORT_TAKEN
from rmctl.controllers.providers.agent_commands import RunTasks, StartJob, StartSlots
from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.resources.records.effect import NO_CAPACITY, NO_PATH, STOPPED_FIRST
from rmctl.resources.records.exits import ExitCause
from rmctl.resources.records.task_report import SlotProgress, Task, TaskBatch, TaskResult
from rmctl.resources.records.task_rows import SLOT_KEY

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.model.machine import Process

RETURN_SECONDS = 2.0
"""A slot returns the tasks of a batch that it has not started by then."""
SLOW_TASK_SECONDS = 5.0


class SimSlot:
    """Parameters script the tasks: `seconds` is their duration, `fails` fails every attempt and `flaky` the first."""

    def __init__(self, agent: SimAgent, process: Process) -> None:
        self.progress = SlotProgress(process.facts.uid, process.facts.id)
        self.task: Task | None = None
        """The task that is running."""
        self._agent, self._process, self._clock = agent, process, agent.world.scheduler
        self._batch, self._accepted_at, self.began = TaskBatch(0), 0.0, 0.0

    def accept(self, batch: TaskBatch) -> None:
        if batch.number > self._batch.number and self._process.facts.state == "running":
            self._batch, self._accepted_at = batch, self._clock.monotonic
            self.progress = replace(self.progress, batch=batch.number, results=())
            self._run_next()

    def ended(self, cause: ExitCause) -> None:
        """Settle the running task. A reset also loses the latest result, which was never synced."""
        if cause == "nodeLost":
            self.progress = replace(self.progress, results=self.progress.results[:-1], uncertain=True)
        elif self.task is not None:
            self._record(self.task, signal=15, cause="shimLost" if cause == "exited" else cause)
        self.task = None

    def _run_next(self) -> None:
        process, remaining = self._process, self._batch.tasks[len(self.progress.results) :]
        if process.facts.state != "running":
            return
        if remaining and self._clock.monotonic - self._accepted_at < RETURN_SECONDS:
            self._start(remaining[0])
            return
        returned = (TaskResult(task.index, task.attempt, returned=True) for task in remaining)
        self.progress = replace(self.progress, results=(*self.progress.results, *returned))
        if self._batch.last:
            self._agent.machine.end(process, "exited", code=0)
        else:
            self._agent.report_progress(self.progress)

    def _start(self, task: Task) -> None:
        script = self._process.command.spec.parameters
        for laws in self._agent.world.feature_laws:
            laws.task_starting(self._process, task)
        self.task, self.began = task, self._clock.monotonic
        fails = task.index == script.get("fails") or (task.index == script.get("flaky") and task.attempt == 1)
        seconds = SLOW_TASK_SECONDS if task.index == script.get("slow") else float(script["seconds"])
        self._clock.later(seconds, lambda: self._finish(task, int(fails)))
        self._process.warned_of = 0.0
        self._agent.machine.watch_time_limit(self._process)

    def time_out(self) -> None:
        if (task := self.task) is not None:
            self.task = None
            self._record(task, signal=15, cause="timeLimit")
            self._run_next()

    def _finish(self, task: Task, code: int) -> None:
        if self.task is task:
            self.task = self._process.timer = None
            self._record(task, code=code, cause="exited")
            self._run_next()

    def _record(self, task: Task, *, cause: ExitCause, code: int | None = None, signal: int | None = None) -> None:
        seconds = self._clock.monotonic - self.began
        times = {"started_at": self._agent.machine.now() - seconds, "ran_seconds": seconds}
        result = TaskResult(task.index, task.attempt, code=code, signal=signal, cause=cause, **times)
        self.progress = replace(self.progress, results=(*self.progress.results, result))
        for laws in self._agent.world.feature_laws:
            laws.task_ended(self._process, result)


def obey(agent: SimAgent, command: StartSlots | RunTasks, stopped: set[str]) -> None:
    """Execute a command. Repeating it has no effect. `stopped` holds the instances that the agent was told to stop."""
    for order in command.slots:
        process = agent.machine.processes.get(order.instance)
        if isinstance(command, StartSlots):
            if process is None:
                _start_slot(agent, command.start, order, is_stopped=order.instance in stopped)
        elif order.batch is None:
            stopped.add(order.instance)
            if process is not None:
                agent.machine.stop_gracefully(process, 1.0 + agent.machine.warn(process, order.warn_seconds), "stopped")
        elif process is not None and process.slot is not None:
            process.slot.accept(order.batch)


def _start_slot(agent: SimAgent, start: StartJob, order: SlotCommand, *, is_stopped: bool) -> None:
    world, machine = agent.world, agent.machine
    command = replace(start, instance=order.instance, instance_key=SLOT_KEY, attempt=order.number)
    used = sum(process.command.capacity_milli for process in machine.processes.values() if process.alive)
    is_full = used + command.capacity_milli > agent.inventory.capacity_milli
    if is_full and not is_stopped:
        world.rejected_for_capacity(agent, command)
    rejection = STOPPED_FIRST if is_stopped else NO_CAPACITY if is_full else PORT_TAKEN if world.refuses() else ""
    if not is_stopped and any(agent.name not in world.mounts[path] for path in command.spec.required_paths):
        rejection = NO_PATH
    process = machine.prepare(command)
    slot = process.slot = SimSlot(agent, process)
    if rejection:
        slot.progress = replace(slot.progress, rejection=rejection)
        machine.become(process, state="exited", reason="the node rejected it")
        return
    for laws in world.feature_laws:
        laws.forking(agent, command)
    machine.fork_slot(process, world.next_pid())
    assert order.batch is not None
    slot.accept(order.batch)
