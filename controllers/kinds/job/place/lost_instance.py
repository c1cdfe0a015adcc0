"""Replaces a desired instance that is presumed lost, or keeps it so that it can be adopted when its node returns."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import queue_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import state_of
from rmctl.controllers.kinds.job.core.transitions import to_pending
from rmctl.controllers.kinds.job.place.placement import reconcile_unplaced
from rmctl.controllers.kinds.job.start import running
from rmctl.resources.instants import next_after
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed


def replace_or_keep(builder: DecisionBuilder, recovered: DecisionBuilder, allocation: Allocation) -> DecisionBuilder:
    """Give up the instance only if its replacement gets a node, or the job is not to run any more.

    `recovered` is the state that the builder would be in if the instance had ended.
    """
    trial = reconcile_unplaced(recovered)
    if trial.status.phase == "pending":
        return _keep_as_pending(builder, trial, allocation)
    is_update_deferred = builder.outdated and builder.status.deferred is not None
    if is_update_deferred or trial.status.phase in ("backoff", "stopping"):
        last_known = state_of(allocation, builder.job.spec, builder.view, builder.now, is_awaited=True)
        kept = running.reconcile_running(builder, allocation, last_known)
        until = next_after(builder.now, (builder.view.node(allocation.node).awaited_until, trial.status.next_start_at))
        return kept.waiting("Instance", Ref("node", allocation.node), until=until)
    return trial


def _keep_as_pending(builder: DecisionBuilder, trial: DecisionBuilder, allocation: Allocation) -> DecisionBuilder:
    """Report what the replacement is waiting for, and take its place in the backlog."""
    newly_pending = builder.status.phase != "pending"
    pending = trial.status
    waiting = builder.transition(to_pending).transition(queue_fields.take_place_of, pending)
    waiting = waiting.with_status(
        conditions=pending.conditions,
        blocker=pending.blocker,
        node=pending.node,
        wait=pending.wait,
        instance_id=allocation.instance,
        observed_generation=pending.observed_generation,
    )
    events = tuple(event for event in trial.events if newly_pending or event.type == "PlacementFailed")
    trial = trial.requeue_at(builder.view.node(allocation.node).awaited_until)
    return changed(trial, status=waiting.status, ledger_changes=builder.ledger_changes, events=events)
