"""The only way to stop an array's slot, under the same disruption rules as any other instance.

An array has no desired instance to replace, so each slot is stopped by a command, which
`tests/architecture/test_one_gate.py` allows to be built only here.
"""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.kinds.job.array.state import ArrayState
from rmctl.controllers.kinds.job.gate import permits
from rmctl.controllers.kinds.job.stop import warning
from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.controllers.workloads.disruption.policy import Request, Wait
from rmctl.resources.names import Ref
from rmctl.resources.records.task_rows import Slot, SlotState


class SlotEnded(NamedTuple):
    """The slot has been told to stop, or had not started."""


class SlotDeferred(NamedTuple):
    wait: Wait


def end_slot(array: ArrayState, slot: Slot, request: Request) -> SlotEnded | SlotDeferred:
    """End the slot if the disruption rules allow it, or record the wait."""
    if isinstance(wait := permits.check_slot(array.builder, slot, request), Wait):
        array.wait(wait.stored_as, Ref("node", slot.node))
        return SlotDeferred(wait)
    if slot.state == "placed":  # its agent knows nothing of it
        array.put(slot._replace(state="ended"))
        return SlotEnded()
    seconds = None
    if request.warns:
        seconds = warning.seconds_on(array.builder, slot.node, is_evicted=request.cause == "eviction")
    state: SlotState = "stopping"
    if request.stored_as == "eviction":
        state = "killing" if array.job.spec.warning and (seconds or 0.0) < warning.DELIVERY_SECONDS else "evicting"
    array.send(slot._replace(state=state), SlotCommand(slot.instance, warn_seconds=seconds))
    if array.view.job.node(slot.node).lost:
        array.requeue()  # no exit will be reported
    return SlotEnded()


def end_warning(array: ArrayState, slot: Slot) -> None:
    """Send SIGTERM now to a slot that is being evicted, and may still be acting on its warning."""
    array.send(slot._replace(state="killing"), SlotCommand(slot.instance, ends_warning=True))
