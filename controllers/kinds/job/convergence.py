"""Stops the instances that a job no longer desires, and runs the one that it does."""

from __future__ import annotations

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.kinds.job.core import exits, queue_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.gang import attempts as gang
from rmctl.controllers.kinds.job.gang import placement as gang_placement
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.moves import progress as moves
from rmctl.controllers.kinds.job.place import late_outcome, lost_instance, placement
from rmctl.controllers.kinds.job.replace import cron
from rmctl.controllers.kinds.job.start import running
from rmctl.controllers.kinds.job.stop import stopping
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.kinds.job_fields.references import format_peers
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed


def end_if_deleted(builder: DecisionBuilder) -> DecisionBuilder:
    if not builder.job.deleting:
        return builder
    return gate.end_instance(builder, Request("scaleDown" if builder.view.is_owner_staying else "deletion")).builder


def stop_unwanted(builder: DecisionBuilder) -> DecisionBuilder:
    return stopping.request_stops(builder, kill=moves.killed_instances(builder))


def run_wanted(builder: DecisionBuilder) -> DecisionBuilder:
    """Track the desired instance, recover from its exit, or schedule the job. This step also sets the conditions."""
    if builder.job.deleting:
        return stopping.delete(builder)
    if moves.is_between_instances(builder):
        return moves.report_gap(builder)
    allocation = builder.wanted_allocation
    if allocation is not None:
        state = builder.states[allocation.instance]
        life = builder.wanted_life
        if life == "presumedLost":
            return lost_instance.replace_or_keep(builder, _as_if_ended(builder, allocation), allocation)
        if life != "ended":
            return running.reconcile_running(_release_abandoned_allocations(builder), allocation, state)
        builder = gang.after_end(cron.after_end(exits.after_end(builder, allocation, state)))
    builder = builder.with_ended_allocations()
    live = stopping.live_allocations(builder)
    if live and exits.has_succeeded(builder):  # during a move, whose new instance is still being stopped
        return placement.reconcile_unplaced(stopping.await_exits(builder, live))
    if live:
        return stopping.wait_for_stop(builder, live)
    if (succeeded := late_outcome.accept_success(builder)) is not None:
        builder = cron.after_end(succeeded)
    if builder.status.requeuing:
        requeued = exits.with_last_exit(builder).with_status(requeuing=False)
        return placement.join_backlog(requeued.transition(queue_fields.lose_place))
    if (terms := builder.status.preemption) is not None and terms.preempted_for is not None:
        return placement.join_backlog(exits.with_last_exit(builder))  # its terms end with the capacity that it held
    return placement.reconcile_unplaced(
        builder, None if builder.job.spec.gang_size is None else gang_placement.schedule
    )


def _as_if_ended(builder: DecisionBuilder, allocation: Allocation) -> DecisionBuilder:
    """Recover as of the node's loss, since a restart delay that began anew with each reconcile would never end."""
    peers = format_peers(builder.job.spec.peers)
    at_loss = changed(builder, now=min(builder.view.node(allocation.node).lost_at or builder.now, builder.now))
    recovered = cron.after_end(exits.after_end(at_loss, allocation, builder.states[allocation.instance]))
    return changed(recovered, now=builder.now).with_status(peers=peers).with_ended_allocations()


def _release_abandoned_allocations(builder: DecisionBuilder) -> DecisionBuilder:
    """Release the allocations of ended instances that are no longer needed after a move."""
    keep = builder.protected_instances
    ended = builder.with_ended_allocations().ended_allocations
    abandoned = [allocation for allocation in ended if allocation.instance not in keep]
    if any(allocation.node == builder.status.awaited_node for allocation in abandoned):
        builder = builder.requeue_at(builder.now)  # the next move is waiting for this capacity
    return builder.adding(ledger_changes=tuple(Release(allocation.id) for allocation in abandoned))
