"""Decides one reconcile of an array."""

from __future__ import annotations

import math

from rmctl.controllers.kinds.job.array import batches, control, endings, failing_nodes, lost_slots, report
from rmctl.controllers.kinds.job.array import placement as slot_placement
from rmctl.controllers.kinds.job.array.state import ArrayState
from rmctl.controllers.kinds.job.array.view import ArrayView
from rmctl.controllers.kinds.job.core import causes, restart_fields
from rmctl.controllers.kinds.job.core.restart_policy import with_new_run, without_failures
from rmctl.controllers.kinds.job.core.transitions import to_pending_without_verdict
from rmctl.controllers.kinds.job.place import reservation_waits, tenure
from rmctl.controllers.kinds.job.replace import end_time, preemption
from rmctl.controllers.kinds.job.replace.control import enforce_cancellation
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.workloads.task_ledger import DropTasks
from rmctl.resources.instants import is_new
from rmctl.resources.kinds.job import Job
from rmctl.resources.model import updated
from rmctl.resources.values import changed

DROPPED_TASKS_PER_RECONCILE = 10_000


def decide(job: Job, view: ArrayView, facts: Facts) -> Decision:
    """End, refill and place slots. Results are not handled here: they are stored as the agents report them.

    A reconcile that changes only the totals leaves the status alone, unless it is a second old.
    """
    array = ArrayState(job, view, facts)
    live = {slot.instance for slot in view.slots if slot.state in ("placed", "open", "closing")}
    in_use = [allocation for allocation in view.allocations.values() if allocation.id in live]
    if (amendment := tenure.amend(array.builder, in_use)) is not None:
        return amendment
    adopt_spec(array)
    array.builder = reservation_waits.record_earlier_wait(array.builder)
    lost_slots.keep_or_give_up(array)
    endings.stop_abandoned_slots(array)
    endings.settle_effects(array)
    endings.interrupt_slots(array)
    control.carry_out_requests(array)
    endings.preempt_slots(array)
    endings.release_slots(array)
    discard_results(array)
    retry_failed_tasks(array)
    failing_nodes.find_failing_nodes(array)
    dispenser = batches.Dispenser(array)
    batches.refill_slots(array, dispenser)
    slot_placement.place_slots(array)
    batches.start_slots(array, dispenser)
    endings.yield_late_slots(array)
    control.update_time_limit(array)
    array.builder = reservation_waits.report_if_waiting(array.builder, is_waiting=array.needs_slots)
    report.report(array)
    array.builder = causes.report(array.builder)
    array.builder = preemption.report_loans_among(array.builder, array.allocations.values())
    array.builder = tenure.notify_reservations(array.builder)
    write_at = report.next_write_at(array)
    builder = array.builder.adding(changes=array.ledger.changes(), effects=array.effects())
    decision = builder.requeue_at(None if write_at == math.inf else write_at).decision()
    return changed(decision, postponed=write_at is not None)


def adopt_spec(array: ArrayState) -> None:
    """Adopt the current spec. It applies to new slots, and the others close when their batch is done."""
    array.builder = enforce_cancellation(end_time.enforce(array.builder, array.allocations.values()))
    job = array.job
    status = array.builder.status
    if array.builder.outdated or array.is_discarding:
        array.end_turn()
    if array.builder.outdated:
        status = updated(with_new_run(job, status), run_generation=job.generation)
    elif job.spec.history_generation > status.history_generation:
        status = without_failures(job, status)
    if status.phase == "completed" or (status.verdict is not None and status.verdict.reason == "TasksFailed"):
        status = to_pending_without_verdict(status)  # both follow from the totals
    array.builder = changed(array.builder, status=updated(status, restarted_at=job.spec.restarted_at))


def discard_results(array: ArrayState) -> None:
    """Delete the rows of an array that is being deleted or rerun, a part at a time, once it has no slots."""
    if not array.is_discarding or array.slots or array.has_released:
        return
    if issued := array.ledger.counts.issued:
        drop = DropTasks(array.tasks.first + max(issued - DROPPED_TASKS_PER_RECONCILE, 0))
        array.builder = array.builder.adding(changes=(drop,))
        array.requeue()
    else:
        array.progress = updated(array.progress, rerun_at=array.job.spec.rerun_at, cancelled=0)
        _forget_failures(array)


def retry_failed_tasks(array: ArrayState) -> None:
    """Requeue the failed tasks after `rmctl restart --failed`, a part at a time."""
    retried_at = array.job.spec.retried_at
    if array.is_discarding or not is_new(retried_at, array.progress.retried_at):
        return
    if array.builder.status.cancellation is not None:
        array.progress = updated(array.progress, retried_at=retried_at)
        return
    array.ledger.retry(array.view.failed)
    revived = sum(row.cause == "cancelled" for row in array.view.failed)
    array.progress = updated(array.progress, cancelled=max(array.progress.cancelled - revived, 0))
    _forget_failures(array)
    if len(array.view.failed) == array.view.counts.failed:
        array.progress = updated(array.progress, retried_at=retried_at)
    if array.view.failed:
        array.requeue()


def _forget_failures(array: ArrayState) -> None:
    if array.builder.status.cancellation is not None:
        return
    status = restart_fields.end_delay(without_failures(array.job, array.builder.status))
    array.builder = changed(array.builder, status=status)
