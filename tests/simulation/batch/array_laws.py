"""Invariants of arrays: each attempt starts once, the totals match the rows, and every array ends."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.names import Ref
from rmctl.resources.records.task_report import Task, TaskResult
from rmctl.resources.records.task_rows import TaskRow
from rmctl.store import resources, tasks
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import Reserved
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import RanTwice

if TYPE_CHECKING:
    from tests.simulation.world import World

IDLE_REASONS = ("NoFit", "Queued", "Dormant", "Broken", "WaitingForJob")
"""The Ready reasons for which an array may have pending tasks forever."""
Run = tuple[str, float | None]
"""A job's UID, and the `restart --all` that it has last acted on."""


class ArrayLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._assigned: dict[tuple[str, int | None, int, int], Run] = {}
        """The run of each committed attempt, keyed by (UID, slot, task, attempt)."""
        self._started: set[tuple[Run, int, int]] = set()
        self._succeeded: set[tuple[str, int | None, int, int]] = set()
        self._completed: dict[Run, set[TaskRow]] = {}

    def _arrays(self) -> list[Job]:
        return [job for job in self.world.watcher.jobs.values() if job.spec.tasks is not None]

    def committed(self, notes: Sequence[object]) -> None:
        placed = {note.allocation.uid for note in notes if isinstance(note, Reserved)}
        for job in self._arrays():
            with self.world.committed() as tx:
                rows = tasks.list_latest(tx, job.uid, limit=10_000)
                problems = [*self._history_problems(job, rows), *self._count_problems(tx, job, rows, placed)]
            for problem in problems:
                self.world.fail(f"{job.ref} {problem}")

    def controlled(self, tx: Tx, ref: Ref, request: Control, *, is_new: bool) -> None:
        """A requeue may reopen a completed task."""
        uid = resources.get(tx, ref).uid
        for run, rows in self._completed.items() if is_new and request.action == "requeue" else ():
            rows -= {row for row in rows if (run[0], row.task) == (uid, request.task)}

    def _history_problems(self, job: Job, rows: Sequence[TaskRow]) -> Iterator[str]:
        rerun_at = job.status.tasks and job.status.tasks.rerun_at
        run = (job.uid, rerun_at)
        self._assigned |= {(job.uid, row.slot, row.task, row.attempt): run for row in rows if row.state == "running"}
        before, completed = self._completed.get(run, set()), {row for row in rows if row.state == "completed"}
        self._completed[run] = completed
        for row in completed - before:
            if (job.uid, row.slot, row.task, row.attempt) not in self._succeeded:
                yield f"has completed task {row.task}, which did not succeed"
        if before - completed and job.spec.rerun_at == rerun_at and not job.deleting:
            yield f"has reopened the completed task {min(before - completed).task}"

    def _count_problems(self, tx: Tx, job: Job, rows: Sequence[TaskRow], placed: set[str]) -> Iterator[str]:
        counts, slots = tasks.get_counts(tx, job.uid), tasks.list_slots(tx, job.uid)
        states = Counter(row.state for row in rows)
        if (len(rows), states["running"], states["completed"], states["failed"]) != counts[1:5]:
            yield f"has the totals {counts[1:5]}, but its rows are {dict(states)}"
        open_attempts = {(slot.number, *attempt[:2]) for slot in slots for attempt in slot.attempts}
        if open_attempts != {(row.slot, row.task, row.attempt) for row in rows if row.state == "running"}:
            yield "has running tasks that differ from those of its slots"
        allocations = sum(claim.uid == job.uid for claim in self.world.watcher.allocations.values())
        if job.uid in placed and allocations > (job.spec.count or allocations):
            yield f"has {allocations} allocations, with count {job.spec.count}"

    def task_starting(self, slot: Process, task: Task) -> None:
        name = f"attempt {task.attempt} at task {task.index} of {slot.facts.job}"
        self.world.counts["tasks"] += 1
        run = self._assigned.get((slot.facts.uid, slot.facts.attempt, task.index, task.attempt))
        if run is None:
            self.world.fail(RanTwice(f"{name} starts before its row is committed"))
        elif (run, task.index, task.attempt) in self._started:
            self.world.fail(RanTwice(f"{name} starts twice"))
        else:
            self._started.add((run, task.index, task.attempt))

    def task_ended(self, slot: Process, result: TaskResult) -> None:
        if result.completed:
            self._succeeded.add((slot.facts.uid, slot.facts.attempt, result.index, result.attempt))

    def explains(self, job: Job) -> bool:
        return job.spec.tasks is not None

    def leftovers(self, tx: Tx) -> Iterator[str]:
        running = {process.facts.uid for node in self.world.nodes for process in node.machine.alive()}
        for job in self._arrays():
            assert job.spec.tasks is not None
            counts, progress = tasks.get_counts(tx, job.uid), job.status.tasks
            ready = conditions.find(job.status.conditions, "Ready")
            if job.uid in running or tasks.list_slots(tx, job.uid):
                yield f"{job.ref} still has slots"
            elif progress is None or (progress.completed, progress.failed) != (counts.completed, counts.failed):
                yield f"{job.ref} reports {progress}, but has {counts}"
            elif counts.pending(job.spec.tasks.size):
                if ready is None or (ready.reason not in IDLE_REASONS and not (job.status.verdict or job.status.ended)):
                    yield f"{job.ref} has pending tasks, but is {ready}"
            elif job.status.phase != ("dropped" if counts.failed or job.status.cancellation else "completed"):
                yield f"{job.ref} has run all of its tasks, but is {job.status.phase}"
