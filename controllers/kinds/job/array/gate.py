"""The only way to stop an array's slot, under the same disruption rules as any other instance.

An array has no desired instance to replace, so each slot is stopped by a command, which
`tests/architecture/test_one_gate.py` allows to be built only here.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.array.state import ArrayState
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.controllers.workloads.disruption import Request, Wait, find_own_wait
from rmctl.resources.conditions import condition
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.task_rows import Slot, SlotState
from rmctl.resources.values import changed


def end_slot(array: ArrayState, slot: Slot, request: Request) -> bool:
    """End the slot if the disruption rules allow it, and return whether they do. An eviction kills a stopping slot."""
    if (wait := _find_wait(array.builder, slot, request)) is not None:
        array.wait(wait.reason, Ref("node", slot.node))
        return False
    if slot.state == "placed":  # its agent knows nothing of it
        array.put(slot._replace(state="ended"))
        return True
    state: SlotState = "stopping"
    if request.stored_as == "eviction":
        state = "killing" if slot.state in ("stopping", "evicting") else "evicting"
    command = SlotCommand(slot.instance, kill=state == "killing", warn=request.cause == "preemption")
    array.send(slot._replace(state=state), command)
    return True


def _find_wait(builder: DecisionBuilder, slot: Slot, request: Request) -> Wait | None:
    """Return the rule that keeps an array's slot running. A slot has no peers, and takes no permit."""
    if request.is_unconditional or slot.state == "placed":
        return None
    is_silent = builder.view.node(slot.node).silent
    ready = condition("Ready", None, "NodeSilent", "") if is_silent else condition("Ready", True, "Running", "")
    status = updated(builder.status, phase="running", node=slot.node, instance_id=slot.instance, conditions=(ready,))
    return find_own_wait(changed(builder.job, status=status), request)
