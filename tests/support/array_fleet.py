"""An `ElasticFleet` whose scripted agents also run the slots of arrays."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import SequencedReport, SlotUpdate, Welcomed
from rmctl.controllers.providers.agent_commands import Command, RunTasks, StartSlots
from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Applied, ApplyResult, Deferred, Rejected
from rmctl.resources.records.task_report import SlotProgress, Task, TaskBatch, TaskOutput, TaskResult
from rmctl.resources.records.task_rows import SLOT_KEY, TaskRow
from rmctl.store import tasks
from rmctl.store.capacity import ledger
from tests.support.agent_facts import hurry
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import Agent, ElasticFleet

ARRAY, BUNDLE = "job/lab/primary/sweep", "bundle/lab"
TASK_SECONDS = 0.001


@dataclass
class FakeSlot:
    """Runs a batch until it reaches a task that the test finishes by hand."""

    progress: SlotProgress
    batch: TaskBatch
    command: SlotCommand

    @property
    def remaining(self) -> tuple[Task, ...]:
        return self.batch.tasks[len(self.progress.results) :]


@dataclass
class SlotAgent(Agent):
    fleet: ArrayFleet
    slots: dict[str, FakeSlot] = field(default_factory=dict)

    def execute(self, command: Command) -> ApplyResult:
        match command:
            case StartSlots():
                refusal = self.fleet.refusal(self, command.start)
                if isinstance(refusal, Deferred):
                    return refusal
                self.starts.append(command.start)
                for slot in command.slots:
                    self._start_slot(command, slot, refusal)
            case RunTasks():
                for slot in command.slots:
                    if slot.instance in self.slots and slot.batch is None:
                        self.end_slot(slot.instance, "stopped")
                    elif slot.instance in self.slots and slot.batch.number > self.slots[slot.instance].batch.number:
                        self._accept(self.slots[slot.instance], slot.batch)
            case _:
                return super().execute(command)
        return Applied(command.effect)

    def _start_slot(self, command: StartSlots, slot: SlotCommand, refusal: Rejected | None) -> None:
        uid, job = command.start.job_uid, command.start.job
        self.instances[slot.instance] = Instance(
            uid, slot.instance, SLOT_KEY, self.name, slot.number, "starting", job=job
        )
        progress = SlotProgress(uid, slot.instance)
        if refusal is not None:
            self._report_exit(replace(progress, rejection=refusal.code), reason=refusal.error)
            return
        self.report(slot.instance, state="running", pid=7, started_at=self.fleet.clock.time)
        self.slots[slot.instance] = FakeSlot(progress, slot.batch, slot)
        self._accept(self.slots[slot.instance], slot.batch)

    def _accept(self, slot: FakeSlot, batch: TaskBatch) -> None:
        self.fleet.batches.append(len(batch.tasks))
        slot.batch, slot.progress = batch, replace(slot.progress, batch=batch.number, results=())
        self.run(slot)

    def run(self, slot: FakeSlot, finished: int | None = None, **fields: Any) -> None:
        """Run the slot's remaining tasks. `finished` is the exit code of the task that it was waiting for."""
        results, outputs = list(slot.progress.results), []
        for task in slot.remaining:
            if finished is None:
                self.fleet.started.append(task)
            code, finished = self.fleet.exit_code(task) if finished is None else finished, None
            if code is None:
                break
            ran = {"started_at": self.fleet.clock.time, "ran_seconds": TASK_SECONDS, **fields}
            results.append(TaskResult(task.index, task.attempt, code=code, **ran))
            if code and slot.batch.send_outputs:
                outputs.append(TaskOutput(task.index, task.attempt, b"task %d failed\n" % task.index))
        slot.progress = replace(slot.progress, results=tuple(results))
        if slot.batch.last:
            self._report_exit(self.slots.pop(slot.progress.instance).progress, code=0)
        elif not slot.remaining and self.name in self.fleet.agents:
            self._store(SlotUpdate(self.name, replace(slot.progress, batch=0), tuple(outputs)))
            self._store(SlotUpdate(self.name, slot.progress))

    def end_slot(self, instance: str, cause: Any) -> None:
        """End the running task with this cause, and the slot with it."""
        slot = self.slots.pop(instance)
        ran = {"started_at": self.fleet.clock.time, "ran_seconds": 1.0}
        ended = [TaskResult(task.index, task.attempt, cause=cause, **ran) for task in slot.remaining[:1]]
        self._report_exit(replace(slot.progress, results=(*slot.progress.results, *ended)), cause=cause)

    def _report_exit(self, progress: SlotProgress, **fields: Any) -> None:
        instance = replace(self.instances.pop(progress.instance), state="exited", at=self.fleet.clock.time, **fields)
        self.reports += 1
        self._store(SequencedReport(self.name, self.reports, instance, progress))

    def _store(self, report: SequencedReport | SlotUpdate) -> None:
        assert self.fleet.facts.report_all([report]) == [None]


class ArrayFleet(ElasticFleet):
    """`exit_code` decides how each task ends. If it returns None, the task runs until `finish` is called."""

    def __init__(self, directory: Path, clouds: Clouds) -> None:
        self.exit_code: Callable[[Task], int | None] = lambda _task: 0
        self.started: list[Task] = []
        self.batches: list[int] = []
        super().__init__(directory, clouds)

    def _connect(self, agent: Agent) -> None:
        if not isinstance(agent, SlotAgent):
            agent = SlotAgent(**{name: value for name, value in vars(agent).items() if name != "copies"})
        instances = tuple(instance for instance in agent.instances.values() if instance.alive)
        credential = f"the-credential-of-{agent.name}-which-is-long-enough"
        hello = Hello(agent.name, "boot", agent.inventory, instances, credential, agent.token, report_seq=agent.reports)
        welcome = self.facts.hello(replace(hello, progress={key: slot.progress for key, slot in agent.slots.items()}))
        assert isinstance(welcome, Welcomed), welcome
        self.agents[agent.name] = agent
        self._connections.register(agent.name, agent, is_too_old=agent.inventory.is_too_old)
        for instance in welcome.superseded:
            if instance in agent.slots:
                agent.end_slot(instance, "stopped")
            else:
                agent.report(instance, state="exited", signal=9, cause="stopped")
        hurry(self.facts, agent.name)

    def reconnect(self, agent: Agent) -> None:
        self._connect(agent)
        self._settle()

    def submit(self, tasks: object, *others: Any, bundle: Any = (), **entry: Any) -> None:
        """Create or replace the array `lab/sweep`."""
        self.apply(BUNDLE, a_bundle(a_job_entry("sweep", tasks=tasks, **entry), *others, **dict(bundle)))

    def hold_tasks(self) -> None:
        self.exit_code = lambda _task: None

    def finish(self, index: int, code: int = 0, **fields: Any) -> None:
        """Finish a task that is running."""
        slots = ((agent, slot) for agent in self.agents.values() for slot in agent.slots.values())
        agent, slot = next(
            (agent, slot) for agent, slot in slots if slot.remaining and slot.remaining[0].index == index
        )
        agent.run(slot, code, **fields)
        self._settle()

    def request(self, name: str, *fields: str, **values: Any) -> None:
        """Set these timestamp fields to the current time, as `rmctl restart` does."""
        self.clock.time += 0.01
        self.apply(name, {**dict.fromkeys(fields, rfc3339(self.clock.time)), **values})

    @property
    def starts(self) -> Counter[int]:
        """How often each task has been started."""
        return Counter(task.index for task in self.started)

    def rows(self) -> list[TaskRow]:
        """The latest attempt of each task that has one."""
        uid = self.get(ARRAY).uid
        with self.store.read() as tx:
            return tasks.list_latest(tx, uid, limit=10**6)

    def results(self) -> list[tuple[str, int, str]]:
        return [(row.state, row.attempt, row.result) for row in self.rows()]

    def slot_nodes(self) -> list[str]:
        uid = self.get(ARRAY).uid
        with self.store.read() as tx:
            return sorted(allocation.node for allocation in ledger.list_allocations(tx, uid=uid))


@contextmanager
def array_fleet(directory: Path, clouds: Clouds) -> Iterator[ArrayFleet]:
    fleet = ArrayFleet(directory, clouds)
    try:
        yield fleet
    finally:
        fleet.store.close()
