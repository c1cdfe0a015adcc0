"""Keeps a task's last retry off the nodes on which tasks keep failing.

A broken node fails each task within moments, so its slots are always the first to be idle and would get every retry.
"""

from __future__ import annotations

from collections import Counter

from rmctl.controllers.kinds.job.array.placement import excluding, further_slot_request
from rmctl.controllers.kinds.job.array.state import ArrayState
from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.kinds.job.place import queueing
from rmctl.placement import Placed, place
from rmctl.resources.model import updated


def find_failing_nodes(array: ArrayState) -> None:
    """Record the nodes on which tasks fail, for as long as the last retry of any task has yet to start.

    If no other node can run a task, the nodes with the fewest pending retries are trusted again, the latest first.
    """
    retries = Counter(row.node for row in array.view.requeued if row.node)
    reported = (*array.progress.failing_nodes, *retries)
    failing = list(dict.fromkeys(reported)) if reported and array.may_assign and _has_last_retries(array) else []
    if failing:
        active = {slot.node for slot in array.slots.values() if slot.state in ("placed", "open")}
        usable = {name for name in active if array.view.job.node(name).connected}
        while failing:
            array.fits_elsewhere = _fits_elsewhere(array, failing)
            if array.fits_elsewhere or usable.difference(failing):
                break
            failing.remove(min(reversed(failing), key=lambda name: retries[name]))
    if tuple(failing) != array.progress.failing_nodes:
        array.progress = updated(array.progress, failing_nodes=tuple(failing))


def _has_last_retries(array: ArrayState) -> bool:
    """A slot may still return any task of its batch except the first."""
    returnable = (attempt for slot in array.slots.values() for attempt in slot.attempts[1:])
    is_last = array.ledger.is_last_retry
    return any(map(is_last, array.view.requeued)) or any(map(is_last, returnable))


def _fits_elsewhere(array: ArrayState, failing: list[str]) -> bool:
    """Return True if an existing node has capacity for a slot. A failure alone does not justify a launch."""
    builder = excluding(array, array.builder, failing)
    view = array.view.job
    if view.pool is None or array.job.spec.placing_stopped:
        return False
    with view.fleet.with_claims(queueing.held_claims(builder)) as fleet:
        request = placement_request(array.job, builder.status, view, fleet, builder.facts.excluded, now=builder.now)
        result = place(further_slot_request(request), fleet, view.provisioner(view.pool).policy)
    return isinstance(result.outcome, Placed)
