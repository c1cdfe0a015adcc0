"""Carries out the requests for an array's running tasks, and passes a changed time limit to its slots."""

from __future__ import annotations

from rmctl.controllers.kinds.job.array import gate
from rmctl.controllers.kinds.job.array.state import ArrayState
from rmctl.controllers.kinds.job.core import effects
from rmctl.controllers.kinds.job.start import time_limit
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.kinds.job_fields.control import Control


def carry_out_requests(array: ArrayState) -> None:
    """Act on a task once it is the only one in its slot's batch, which spares the others.

    A shim returns the rest of a batch within seconds. A cancel or requeue stays in the status until the attempt has
    ended, because the ledger applies it to the result.
    """
    if not array.builder.status.requests:
        return
    slots = {attempt[:2]: slot for slot in array.slots.values() for attempt in slot.attempts}
    remaining: list[Control] = []
    for request in array.builder.status.requests:
        if request.task is None:  # a signal for every running task
            targets = [slot for slot in array.slots.values() if slot.attempts and slot.number in array.reported]
        elif (slot := slots.get((request.task, request.attempt or 0))) is None:
            continue
        else:
            targets = (
                [slot] if len(slot.attempts) == 1 and (slot.number in array.reported or not request.signal) else []
            )
        if request.task is not None and not (request.signal and targets):
            remaining.append(request)
        for slot in targets:
            if request.signal:
                signal = effects.signal(array.job, slot.instance, slot.node, request)
                array.builder = array.builder.adding(effects=(signal,))
            elif array.slots[slot.number].state == "open":
                gate.end_slot(array, slot, Request("stop"))
    array.builder = array.builder.with_status(requests=tuple(remaining))


def update_time_limit(array: ArrayState) -> None:
    """A slot does not record its limit. Unless it has the current spec, the last status gives a lower bound."""
    spec = array.job.spec
    status = array.job.status
    if spec.time_limit_seconds is None and status.time_limit_seconds is None and not status.time_limit_pending:
        return
    rows = {row.id: row for row in array.view.instances}
    slots = (
        time_limit.Limited(
            array.allocations[slot.instance],
            rows.get(slot.instance),
            spec.time_limit_seconds if slot.version.startswith(array.spec_version) else status.time_limit_seconds,
            slot.generation >= array.builder.status.run_generation,
        )
        for slot in array.slots.values()
        if slot.attempts and slot.instance in array.allocations
    )
    array.builder = time_limit.send_to_instances(array.builder, slots, array.view.effects)
