"""Invariants of `cancel` and `requeue`, judged by the API's answers and by what the nodes start."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from rmctl.controllers.kinds.job.core.instances import parse_id
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.controllers.workloads.expansion.bundle_jobs import RUN_KEEP_MIB
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import ONE_OFF_JOB, Ref
from rmctl.resources.records.task_report import Task
from rmctl.store import effects, resources, tasks
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from tests.simulation.lab.lab_api import CALLERS
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import RanTwice

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

DISRUPTIONS = ("evicted", "preempted", "reclaimed", "nodeLost", "nodeShutdown", "fenced")
"""The exit causes that are an eviction or the loss of a node."""


class Work(NamedTuple):
    """What a request acts on: a job, a whole gang, or one task."""

    bundle: str
    name: str
    task: int | None = None

    @classmethod
    def of(cls, job: Job, task: int | None = None) -> Work:
        return cls(job.spec.bundle, job.spec.entry if job.spec.gang_size else job.spec.job_name, task)

    def __str__(self) -> str:
        return f"{self.bundle}/{self.name}" + ("" if self.task is None else f" task {self.task}")


def _members(world: World, work: Work) -> list[Job]:
    return [job for job in world.watcher.jobs.values() if Work.of(job, work.task) == work]


def _is_submitted_command(spec: JobSpec) -> bool:
    """Whether `rmctl run` could have created the job. An edit to any other job's command runs the new one."""
    return spec.entry == ONE_OFF_JOB and spec.log.keep_mib == RUN_KEEP_MIB


def _forget(job: Job, *records: dict[Work, Any]) -> None:
    """An edit can revive a bundle that is being deleted, and its new jobs start from scratch."""
    for record in records:
        for work in [work for work in record if work == Work.of(job, work.task)]:
            del record[work]


def _has_failed_dependency(job: Job) -> bool:
    return job.status.verdict is not None and job.status.verdict.reason == "DependencyFailed"


class CancelLaws(Laws):
    """Cancelled work never starts again. Only a command that was already on its way to a node can still start it."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._in_flight: dict[Work, set[object]] = {}
        """For cancelled work, the instances and the (slot, task, attempt) tuples that had been told to start."""

    def controlled(self, tx: Tx, ref: Ref, request: Control, *, is_new: bool) -> None:
        """A job whose dependency has failed could still start, so cancelling it counts whatever the API answers."""
        if request.action != "cancel":
            return
        job = resources.get(tx, ref)
        if not is_new and not (request == Control(action="cancel") and _has_failed_dependency(job)):
            return
        starts = (record for record in effects.list_all(tx) if record.kind in ("StartJob", "StartPreparedJob"))
        assigned = ((slot.number, *each[:2]) for slot in tasks.list_slots(tx, job.uid) for each in slot.attempts)
        self._in_flight.setdefault(Work.of(job, request.task), {*(r.request["instance"] for r in starts), *assigned})

    def notified(self, note: object) -> None:
        if isinstance(note, ResourceDeleted) and isinstance(note.resource, Job):
            _forget(note.resource, self._in_flight)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        job = self.world.watcher.jobs.get(command.job_uid)
        if job is not None and job.spec.tasks is None:
            self._check(Work.of(job), command.instance)

    def task_starting(self, slot: Process, task: Task) -> None:
        if (job := self.world.watcher.jobs.get(slot.facts.uid)) is not None:
            for work in (Work.of(job), Work.of(job, task.index)):
                self._check(work, (slot.facts.attempt, task.index, task.attempt))

    def _check(self, work: Work, start: object) -> None:
        if work in self._in_flight and start not in self._in_flight[work]:
            self.world.fail(RanTwice(f"{work} was cancelled, but starts as {start}"))

    def leftovers(self, tx: Tx) -> Iterator[str]:
        for work in self._in_flight:
            for job in _members(self.world, work):
                if work.task is None:
                    if job.status.verdict is None or job.status.verdict.reason != "Cancelled":
                        yield f"{job.ref} was cancelled, but is {job.status.phase}: {job.status.verdict}"
                elif (row := tasks.list_attempts(tx, job.uid, work.task)[-1]).cause != "cancelled":
                    yield f"{work} was cancelled, but is {row.state}: {row.result}"


class RequeueLaws(Laws):
    """A requeue yields exactly one more attempt, never beside the old one.

    The workload's jobs have `onRuntimeFailure: drop`, so each further attempt needs a reason of its own: a requeue,
    or a disruption of a job with `requeue`. Unless the job is a one-off command, a new command is also a reason, and so
    is any edit after a failure.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._started: dict[Work, tuple[int, tuple[str, ...]]] = {}
        """The latest attempt that has started, and its command."""
        self._requeued: dict[Work, set[int]] = defaultdict(set)
        self._disrupted: dict[Work, set[int]] = defaultdict(set)
        self._failed: dict[Work, int] = {}
        """The generation of its bundle under which the work failed, if that was after its latest start."""
        self._runs: dict[str, tuple[int, object, object]] = {}
        self._abandoned: set[str] = set()
        """The instances that were on a node when it was lost."""

    def controlled(self, tx: Tx, ref: Ref, request: Control, *, is_new: bool) -> None:
        """A request without an attempt means the latest one that has been placed."""
        if request.action != "requeue":
            return
        job = resources.get(tx, ref)
        work = Work.of(job, request.task)
        if request.task is None:
            uids = {member.uid for member in _members(self.world, work)}
            placed = [parse_id(claim.instance).attempt for claim in ledger.list_allocations(tx) if claim.uid in uids]
            placed += [job.status.last_exit.attempt] if job.status.last_exit else []
        else:
            placed = [row.attempt for row in tasks.list_attempts(tx, job.uid, request.task) if row.state != "pending"]
        started = self._started.get(work, (0,))[0]
        attempt = request.attempt or max([started, *placed])
        if is_new or 0 < attempt <= started:
            self._requeued[work].add(attempt)

    def notified(self, note: object) -> None:
        if isinstance(note, ResourceWritten) and isinstance(note.resource, Job):
            self._follow_run(note.resource)
        match note:
            case ResourceDeleted(resource=Job() as job):
                _forget(job, self._started, self._requeued, self._disrupted, self._failed)
            case ResourceWritten(resource=Job() as job) if (last := job.status.last_exit) is not None:
                if job.status.verdict is not None:
                    self._failed.setdefault(Work.of(job), job.status.history_generation)
                if last.cause in DISRUPTIONS and (job.spec.requeue or job.spec.preemptible):
                    self._disrupted[Work.of(job)].add(last.attempt)
            case ResourceWritten(resource=Node() as node) if node.status.phase == "lost":
                claims = self.world.watcher.allocations.values()
                self._abandoned.update(claim.instance for claim in claims if claim.node == node.name)

    def _follow_run(self, job: Job) -> None:
        """A new command, a restart or a rerun numbers the attempts from 1 again, and settles any requeue."""
        repeated_at = None if job.spec.tasks is None else (job.spec.rerun_at, job.spec.retried_at)
        run = (job.status.run_generation, (job.spec.command, job.spec.restarted_at), repeated_at)
        before = self._runs.setdefault(job.uid, run)
        if run[0] != before[0]:
            self._runs[job.uid] = run
            is_edited = run[1] != before[1] and job.spec.tasks is None and not _is_submitted_command(job.spec)
            if is_edited or run[2] != before[2]:
                _forget(job, self._started, self._requeued, self._disrupted)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        job = self.world.watcher.jobs.get(command.job_uid)
        if job is None or job.project not in CALLERS or job.spec.tasks is not None:
            return
        if (
            parse_id(command.instance).generation < job.status.run_generation
            and command.spec.command != job.spec.command
        ):
            return  # a delayed start of an earlier command, whose attempts are no longer counted
        work, uids = Work.of(job), {member.uid for member in _members(self.world, Work.of(job))}
        others = (p for p in self._processes() if p.facts.uid in uids and p.facts.attempt != command.attempt)
        is_retried = self._failed.pop(work, job.spec.history_generation) < job.spec.history_generation
        self._start(work, command.attempt, command, list(others), is_retried=is_retried)

    def task_starting(self, slot: Process, task: Task) -> None:
        if (job := self.world.watcher.jobs.get(slot.facts.uid)) is None or job.project not in CALLERS:
            return
        work = Work.of(job, task.index)
        if job.spec.requeue or job.spec.preemptible:
            with self.world.committed() as tx:
                rows = tasks.list_attempts(tx, job.uid, task.index)
            self._disrupted[work].update(row.attempt for row in rows if row.cause in DISRUPTIONS)
        is_first_start = self._started.get(work, (0,))[0] < task.attempt
        if is_first_start and task.attempt in self._requeued[work]:
            with self.world.committed() as tx:
                (row,) = (row for row in tasks.list_attempts(tx, job.uid, task.index) if row.attempt == task.attempt)
            if row.state == "running" and all(request.task != task.index for request in job.status.requests):
                self._requeued[work].remove(task.attempt)  # its slot gave it back to the queue without starting it
        busy = (p for p in self._processes() if p.facts.uid == job.uid and p.slot and p.slot.task)
        self._start(work, task.attempt, slot.command, [p for p in busy if p.slot.task.index == task.index])

    def _processes(self) -> Iterator[Process]:
        return (process for node in self.world.nodes for process in node.machine.alive())

    def _start(
        self, work: Work, attempt: int, command: StartJob, others: list[Process], *, is_retried: bool = False
    ) -> None:
        if command.instance in self._abandoned:
            return
        for other in others:
            if other.facts.id not in self._abandoned:
                self.world.fail(RanTwice(f"attempt {attempt} of {work} starts while {other.facts.id} is running"))
        before, words = self._started.get(work, (attempt, ()))
        self._started[work] = (attempt, command.spec.command)
        is_edited = is_retried or words != command.spec.command
        if is_edited and attempt < before:  # the attempts are numbered anew, so forget the requeues that were served
            self._requeued[work] -= set(range(before))
        if before == attempt or (is_edited and not _is_submitted_command(command.spec)):
            return
        if command.spec.requirements.on_runtime_failure != "drop":
            return  # its restart policy allows further attempts
        self.world.counts["further attempts"] += 1
        if (self._requeued[work] | self._disrupted[work]).isdisjoint(range(before, attempt)):
            requeued = sorted(self._requeued[work])
            text = f"{work} ran as attempt {before} and runs again as {attempt}; requeued: {requeued}"
            self.world.fail(RanTwice(text))

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """The next attempt has run or is still waiting, unless the work was cancelled or its dependency failed."""
        yield from (f"{p.facts.job} is still running" for p in self._processes() if p.command.spec.runs_to_completion)
        for work, attempts in self._requeued.items():
            members = _members(self.world, work)
            if not (attempts and members) or self._started.get(work, (0,))[0] > max(attempts):
                continue
            verdicts = {job.status.verdict.reason for job in members if job.status.verdict is not None}
            if work.task is not None:
                row = tasks.list_attempts(tx, members[0].uid, work.task)[-1]
                is_served = row.attempt > max(attempts) or row.cause == "cancelled"
            else:
                is_served = any(
                    job.status.last_exit and job.status.last_exit.attempt > max(attempts) for job in members
                )
                is_served = is_served or all(job.status.phase in ("pending", "dormant") for job in members)
            if not is_served and verdicts.isdisjoint(("Cancelled", "DependencyFailed")):
                phases = [job.status.phase for job in members]
                yield f"attempt {max(attempts)} of {work} was requeued, but none followed: {phases} {sorted(verdicts)}"
