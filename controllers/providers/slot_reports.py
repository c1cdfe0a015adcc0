"""Stores what agents report about the slots of arrays: task results, output tails and exits."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.providers.slot_commands import instances_of, slot_number
from rmctl.controllers.workloads.task_ledger import TaskLedger
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.task_report import SlotProgress, TaskOutput
from rmctl.resources.records.task_rows import MAX_STORED_OUTPUTS, SLOT_KEY, Slot
from rmctl.store import effects, queue, resources, tasks
from rmctl.store.db.transaction import Tx

DEBOUNCE_SECONDS_PER_100_SLOTS = 0.005
"""A reconcile visits every slot, so a wide array collects results for longer before it is reconciled."""
RESTORED = "the database was restored from a backup while the task was assigned"


def slot_of(tx: Tx, instance: Instance) -> Slot | None:
    """Return the slot that a reported instance belongs to, unless that slot has ended or is on another node."""
    return _find(tx, instance.node, instance.uid, instance.id) if instance.key == SLOT_KEY else None


def store_update(tx: Tx, node: str, progress: SlotProgress, outputs: Sequence[TaskOutput]) -> None:
    """Store results of a slot's open batch, and output tails up to the array's limit. Idempotent."""
    slot = _find(tx, node, progress.uid, progress.instance)
    if slot is None:
        return
    retained = outputs[: max(MAX_STORED_OUTPUTS - tasks.get_counts(tx, slot.uid).failed, 0)]
    tasks.put_outputs(tx, slot, {(output.index, output.attempt): output.data for output in retained})
    if slot.attempts and progress.batch == slot.batch:
        job, ledger = _open(tx, slot)
        ledger.record(slot, progress.results)
        _commit(tx, job, ledger)


def store_change(tx: Tx, slot: Slot, instance: Instance, progress: SlotProgress | None) -> None:
    """React to a change of a slot's instance. An exit settles every attempt that is still open."""
    job, ledger = _open(tx, slot)
    if not instance.alive:
        if progress is not None and progress.batch == slot.batch:
            slot = ledger.record(slot, progress.results)
        if progress is None or progress.uncertain or progress.batch > slot.batch:
            slot = ledger.abandon(slot, "nodeLost", instance.reason or f"lost with {slot.node}")
        else:
            reason = (instance.reason or "its shim exited") if slot.state == "open" else ""
            slot = ledger.take_back(slot)._replace(rejection=progress.rejection, reason=reason)
        ledger.put(slot._replace(state="ended"))
    _commit(tx, job, ledger)


def resume(tx: Tx, instance: Instance, progress: SlotProgress | None) -> bool:
    """Catch up with a slot that is listed in a Hello, and return True if it may keep running.

    A slot that has missed a batch which will not be resent is stopped, and its exit requeues those tasks. A slot that
    is ahead of the database, or unknown to it, has outlived a restore.
    """
    slot = slot_of(tx, instance)
    if slot is None:
        _reserve_number(tx, instance)
        return False
    job, ledger = _open(tx, slot)
    if progress is not None and progress.batch == slot.batch:
        slot = ledger.record(slot, progress.results)
    elif progress is not None and progress.batch > slot.batch:
        slot = ledger.put(ledger.abandon(slot, "nodeLost", RESTORED)._replace(state="stopping"))
    elif slot.state in ("open", "closing") and not _has_open_effect(tx, slot):
        slot = ledger.put(slot._replace(state="stopping"))
    _commit(tx, job, ledger)
    return slot.state in ("open", "closing")


def _find(tx: Tx, node: str, uid: str, instance: str) -> Slot | None:
    slot = tasks.find_slot(tx, uid, slot_number(instance))
    is_live = slot is not None and (slot.node, slot.instance) == (node, instance) and slot.state != "ended"
    return slot if is_live else None


def _reserve_number(tx: Tx, instance: Instance) -> None:
    """Prevent the reuse of an unknown slot's number, because its agent would take the new slot for the old one."""
    job, counts = resources.by_uid(tx, instance.uid), tasks.get_counts(tx, instance.uid)
    if isinstance(job, Job) and job.spec.tasks is not None and counts.last_slot < slot_number(instance.id):
        tasks.put_counts(tx, counts._replace(last_slot=slot_number(instance.id)))


def _has_open_effect(tx: Tx, slot: Slot) -> bool:
    return any(not effect.final and slot.instance in instances_of(effect) for effect in effects.list_of(tx, slot.uid))


def _open(tx: Tx, slot: Slot) -> tuple[Job, TaskLedger]:
    job = resources.by_uid(tx, slot.uid)
    assert isinstance(job, Job), "slots are deleted with their job"
    return job, TaskLedger(job.spec, tasks.get_counts(tx, slot.uid), job.status)


def _commit(tx: Tx, job: Job, ledger: TaskLedger) -> None:
    for change in ledger.changes():
        change.apply(tx, job)
    delay = len(tasks.list_slots(tx, job.uid)) // 100 * DEBOUNCE_SECONDS_PER_100_SLOTS
    queue.enqueue(tx, job.ref, tx.now + delay)
