"""While an eligible job waits, no member's attempt or task holds capacity beyond its time limit and grace period."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.controllers.providers.slot_commands import slot_commands
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool_queue import QueuePolicy
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.effect_kinds import RUN_TASKS
from rmctl.resources.records.task_report import Task
from rmctl.store.notifications import Reserved
from tests.simulation.batch.queue_laws import is_queued, is_within_limit, nomination_of, order_of, vcpu_of
from tests.simulation.laws import Grace, Laws
from tests.simulation.model.machine import Process

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

Work = tuple[str, int | None]
"""A job's UID, and the index of a task."""
MIN_START_SECONDS = 60.0
NOTICE_SECONDS = 45.0
"""How long an attempt that is late to start may take to notice a waiting job."""


class AttemptLaws(Laws):
    """An attempt that passes an eligible job gets no time of its own: it continues the turn of the one before it."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        assert world.mix is not None
        self._policy = QueuePolicy.model_validate(world.mix.pool.get("queue") or {})
        self._seen_running_at: dict[Work, float] = {}
        self._turn_began_at: dict[Work, float] = {}
        self._passed: dict[Work, Job | None] = {}
        """The eligible job that the latest attempt has passed."""
        self._known: set[str] = set()
        self._unused_since: dict[str, float] = {}
        """When each allocation was made, until a process starts in it."""
        self._grace = Grace(world, NOTICE_SECONDS)

    def notified(self, note: object) -> None:
        if isinstance(note, Reserved) and note.allocation.id not in self._known:
            self._known.add(note.allocation.id)
            self._unused_since[note.allocation.id] = self.world.scheduler.monotonic
            self._grant(note.allocation, None)

    def command_issued(self, command: EffectRecord) -> None:
        for slot in slot_commands(command) if command.kind == RUN_TASKS else ():
            if slot.batch is not None and (claim := self.world.watcher.allocations.get(slot.instance)) is not None:
                for task in slot.batch.tasks:
                    self._grant(claim, task.index)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        self._unused_since.pop(command.instance, None)
        if command.spec.tasks is None:
            self._start((command.job_uid, None))

    def task_starting(self, slot: Process, task: Task) -> None:
        self._start((slot.facts.uid, task.index))

    def committed(self, notes: Sequence[object]) -> None:
        for claim in self.world.watcher.allocations.values():
            if (job := self._find_member_job(claim.uid)) is not None and job.status.phase == "backoff":
                self.world.fail(f"{job.ref} holds capacity on {claim.node} during its backoff")

    def check(self) -> None:
        self._grace.observe(self._late_starts())
        for process in self.world.processes():
            task = process.slot and process.slot.task
            work = (process.facts.uid, task and task.index)
            if process.facts.id in self.world.watcher.allocations and self._is_wanted(process):
                self._seen_running_at[work] = self.world.scheduler.now
            if (passed := self._passed.get(work)) is None or work not in self._turn_began_at or not process.limit:
                continue
            seconds = self.world.scheduler.now - self._turn_began_at[work]
            is_waiting = is_queued(self.world.watcher.jobs.get(passed.uid, passed))
            if is_waiting and seconds > process.limit + process.command.spec.stop_grace_seconds:
                self.world.fail(f"{process.command.job} has kept {passed.ref} waiting for {seconds:.0f} s")

    def _late_starts(self) -> Iterator[str]:
        """A pool with an elastic tier also allows for the time that an instance takes to boot."""
        watcher = self.world.watcher
        for claim in watcher.allocations.values() if self.world.profile.cloud is None else ():
            job, since = self._find_member_job(claim.uid), self._unused_since.get(claim.id)
            if job is None or since is None or not self.world.node(claim.node).connected_for():
                continue
            if self.world.scheduler.monotonic - since > max(job.spec.max_run_seconds or math.inf, MIN_START_SECONDS):
                for rival in (other for other in watcher.jobs.values() if other.uid != job.uid and is_queued(other)):
                    yield f"{job.ref} has held {claim.node} beyond its time limit, unstarted, while {rival.ref} waits"

    def _is_wanted(self, process: Process) -> bool:
        """Return False if the job may be in the queue already, because its node is lost or its gang has ended."""
        job = self.world.watcher.jobs.get(process.facts.uid)
        if job is None:
            return False
        members = (other for other in self.world.watcher.jobs.values() if other.owner == job.owner)
        return all(other.status.phase == "running" for other in (members if job.spec.gang_size else (job,)))

    def _start(self, work: Work) -> None:
        if self._passed.get(work) is None:
            self._turn_began_at[work] = self.world.scheduler.now

    def _grant(self, claim: Allocation, task: int | None) -> None:
        job, work = self._find_member_job(claim.uid), (claim.uid, task)
        if job is None or job.spec.preemptible or work not in self._seen_running_at:
            return
        self.world.counts["members' further attempts"] += 1
        rivals = self.world.watcher.jobs.values()
        self._passed[work] = next((rival for rival in rivals if self._is_eligible(rival, job, claim, work)), None)

    def _find_member_job(self, uid: str) -> Job | None:
        job = self.world.watcher.jobs.get(uid)
        return job if job is not None and job.spec.owner and self._policy.max_time_seconds else None

    def _is_eligible(self, rival: Job, job: Job, claim: Allocation, work: Work) -> bool:
        """Return True only if the rival ranks ahead of a new job, and would certainly start in the claim's place."""
        spec, status, watcher = rival.spec, rival.status, self.world.watcher
        if rival.uid == job.uid or not (spec.owner and is_queued(rival)) or spec.gang_size or spec.tasks:
            return False
        if spec.exclusive or spec.requirements.devices or any(held.exclusive for held in watcher.allocations.values()):
            return False
        if status.excluded_node or status.refusals or spec.node not in (None, claim.node):
            return False
        if any(nomination_of(other) for other in watcher.jobs.values() if other.uid != rival.uid):
            return False
        if self._policy.half_life_hours and rival.project != job.project and spec.priority == job.spec.priority:
            return False  # past usage decides, which `order_of` does not know
        others = [other for other in watcher.allocations.values() if other.id != claim.id]
        used = sum(other.capacity_milli for other in others if other.node == claim.node)
        fits = used + vcpu_of(rival) <= self.world.capacity_of(claim.node)
        is_ahead = order_of(rival, others, self._policy) < (*order_of(job, others, self._policy)[:2], math.inf)
        has_waited = (status.waiting_since or math.inf) < self._seen_running_at[work]
        return is_ahead and has_waited and fits and is_within_limit(rival, others, self._policy)
