"""The working state that the steps of an array's reconcile share."""

from __future__ import annotations

from collections import defaultdict

from rmctl.controllers.kinds.job.array.view import NO_PROGRESS, ArrayView
from rmctl.controllers.kinds.job.core import effects
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId
from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.controllers.runtime.decision import Facts
from rmctl.controllers.workloads.disruption.stop_chain import dependency_names
from rmctl.controllers.workloads.task_ledger import TaskLedger
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.instants import is_new
from rmctl.resources.kinds.job import Job, WaitReason
from rmctl.resources.kinds.job_fields.tasks import MAX_SLOTS
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.effect_kinds import RUN_TASKS, START_SLOTS
from rmctl.resources.records.task_rows import SLOT_KEY, Slot


class ArrayState:
    """One reconcile's changes so far.

    It is mutable, because copying thousands of slots in each step would dominate the reconcile. It never outlives
    `decide`, which therefore stays pure.
    """

    def __init__(self, job: Job, view: ArrayView, facts: Facts) -> None:
        assert job.spec.tasks is not None
        self.job = job
        self.view = view
        self.tasks = job.spec.tasks
        self.builder = DecisionBuilder.of(job, view.job, facts)
        self.ledger = TaskLedger(job.spec, view.counts, job.status)
        self.progress = job.status.tasks or NO_PROGRESS
        self.slots = {slot.number: slot for slot in view.slots}
        self.allocations = dict(view.allocations)
        self.reported = {instance.attempt for instance in view.instances if instance.alive}
        """The numbers of the slots that their agents have reported as alive."""
        self.waiting_since = self.builder.now if view.loses_place else job.status.waiting_since
        self.needs_slots = False
        self.is_at_limit = False
        self.has_released = False
        self.give_up_at: dict[str, float] = {}
        """The lost nodes with tasks that would not run again, each with the time at which the last is given up."""
        self.fits_elsewhere = False
        """True if the array has failing nodes, and another node has capacity for a slot."""
        self.is_explained = False
        """True once the job's conditions say why it has no slot."""
        self._start = effects.start(job, InstanceId(job.uid, 0, 0), "", key=SLOT_KEY).request
        placement = [job.spec.node, job.spec.exclusive, *filter(None, [job.spec.node_selector])]
        self.spec_version = fingerprint([self._start, job.spec.restarted_at, *placement])[:16]
        self.version = self.spec_version + (fingerprint(list(view.secret_digests))[:8] if view.secret_digests else "")
        """Identifies what a slot receives only at its start. A slot with another version gets no more tasks."""
        if after := dependency_names(job, view.job.sibling_jobs):  # not part of the version, since it restarts nothing
            self._start = {**self._start, "after": list(after)}
        self._commands: defaultdict[tuple[str, str], list[SlotCommand]] = defaultdict(list)

    @property
    def pending(self) -> int:
        """The number of tasks that are waiting for a slot."""
        return 0 if self.has_too_many_failures else self.ledger.counts.pending(self.tasks.size)

    @property
    def has_too_many_failures(self) -> bool:
        """True if `maxFailures` has been reached, unless those failures are being retried or discarded."""
        limit = self.tasks.max_failures
        if limit is None or self.ledger.counts.failed - self.progress.cancelled < limit:
            return False
        return not (self.is_discarding or is_new(self.job.spec.retried_at, self.progress.retried_at))

    @property
    def has_only_last_retries(self) -> bool:
        """True if no pending task may run on a failing node."""
        return self.ledger.counts.issued >= self.tasks.size and all(map(self.ledger.is_last_retry, self.view.requeued))

    @property
    def max_slots(self) -> int:
        return self.job.spec.count or MAX_SLOTS

    @property
    def is_discarding(self) -> bool:
        """True while all results are being deleted, because the job is being deleted or restarted with `--all`."""
        return self.job.deleting or is_new(self.job.spec.rerun_at, self.progress.rerun_at)

    @property
    def may_assign(self) -> bool:
        status = self.builder.status
        return self.job.spec.active and not self.is_discarding and status.verdict is None and not status.ended

    def put(self, slot: Slot) -> Slot:
        self.slots[slot.number] = self.ledger.put(slot)
        return slot

    def send(self, slot: Slot, command: SlotCommand, *, starts: bool = False) -> None:
        """Store the slot's new state, together with the command that causes it."""
        self.put(slot)
        self._commands[START_SLOTS if starts else RUN_TASKS, slot.node].append(command)

    def stop_abandoned(self, instance: Instance) -> None:
        """Stop an instance whose slot no longer exists."""
        self._commands[RUN_TASKS, instance.node].append(SlotCommand(instance.id))

    def end_turn(self) -> None:
        """Go to the back of the queue if the array holds capacity, and every attempt has to queue."""
        if self.slots and self.builder.queues_every_attempt:
            self.waiting_since = self.builder.now

    def requeue(self) -> None:
        self.builder = self.builder.requeue_at(self.builder.now)

    def wait(self, reason: WaitReason, *on: Ref) -> None:
        self.builder = self.builder.waiting(reason, *on)

    def effects(self) -> list[Effect]:
        """Combine the commands into at most two effects per node."""
        return [
            Effect(
                kind,
                commands[0].key,
                effects.PROVIDER,
                {**(self._start if kind == START_SLOTS else {}), "slots": [c.to_document() for c in commands]},
                target=node,
            )
            for (kind, node), commands in self._commands.items()
        ]
