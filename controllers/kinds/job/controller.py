"""Reconciles a job: schedules it, starts and stops its instances, and restarts it up to its restart limit."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rmctl.controllers.fleet.changes import AwaitOffer, Release
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job import (
    addresses,
    after,
    causes,
    control,
    cron,
    cron_report,
    delisting,
    demotion,
    end_time,
    eviction,
    exits,
    gate,
    launches,
    member_turns,
    open_requests,
    permits,
    placement,
    preemption,
    queueing,
    ready_lists,
    reloading,
    request_hold,
    retries,
    running,
    shared_node,
    stop_order,
    stopping,
    switching,
    time_limit,
    updates,
    volumes,
)
from rmctl.controllers.kinds.job.array import controller as array_controller
from rmctl.controllers.kinds.job.array import view as array_view
from rmctl.controllers.kinds.job.array.view import ArrayView
from rmctl.controllers.kinds.job.decision import RETRY_SECONDS, DecisionBuilder
from rmctl.controllers.kinds.job.gang import attempts as gang
from rmctl.controllers.kinds.job.gang import placement as gang_placement
from rmctl.controllers.kinds.job.life import ENDED, RELEASABLE
from rmctl.controllers.kinds.job.moves import colocation
from rmctl.controllers.kinds.job.moves import progress as moves
from rmctl.controllers.kinds.job.view import JobView, node_state, observe
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.controllers.workloads.disruption import Request, is_serving
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.route import Route
from rmctl.resources.labels import PROXY_LABEL
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_key
from rmctl.resources.values import changed
from rmctl.store import listing, nodes, resources, tasks
from rmctl.store.capacity import move_slots
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt

Step = Callable[[DecisionBuilder], DecisionBuilder]


def _migrated_job(_tx: Tx, migration: Migration) -> list[Ref]:
    key = job_key(migration.spec.job)
    return [] if key is None else [Ref("job", key.wire, migration.project)]


def _proxies(tx: Tx, _changed: Route | Edge) -> Sequence[Ref]:
    return listing.list_refs(tx, "job", (PROXY_LABEL, "true"))


def _route_changed(before: Route, after: Route) -> bool:
    is_same = (before.generation, before.deleting) == (after.generation, after.deleting)
    return not is_same or (before.status.certificate, before.status.users) != (
        after.status.certificate,
        after.status.users,
    )


TABLE_WATCHES = (Watches(Route, _proxies, when=_route_changed), Watches(Edge, _proxies))


def _drop_rows(tx: Tx, job: Job) -> None:
    nodes.drop_instances(tx, job.uid)
    move_slots.free(tx, job.uid)
    if job.spec.tasks is not None:
        tasks.drop_array(tx, job.uid)


def _frozen_status(tx: Tx, job: Job) -> JobStatus:
    """Follow the node's reports, so that a job that is not being reconciled keeps its traffic while it is ready."""
    status = job.status
    row = nodes.find_instance(tx, job.uid, status.instance_id or "") if status.phase == "running" else None
    is_ready = row is not None and row.state == "ready" and row.ready and not _is_silent(tx, row.node)
    may_be_held = status.move is not None and status.move.phase != "done"  # a handover holds back the output
    if may_be_held and not is_serving(job):
        is_ready = False
    return updated(status, kept=is_ready)


def _is_silent(tx: Tx, name: str) -> bool:
    try:
        node = resources.by_name(tx, Node, name)
    except Corrupt:  # which may be why the job's reconciles fail
        return False
    return node is None or node_state(node, nodes.facts(tx, name)).silent


def _yield_move_slot(tx: Tx, _before: Job, job: Job) -> None:
    """A move makes no progress while its job is paused, so it would block the pool's other moves."""
    if job.status.move is not None and was_paused(job):
        move_slots.exempt(tx, job.uid)


class JobController:
    """Keeps at most one desired instance of each job running, on a node chosen by the placer.

    The run generation and attempt in the job's status identify that instance. A step that replaces the instance
    increments one of them in the same commit that abandons the old instance, so nothing is counted twice.
    """

    kind = "job"
    watches = (
        Watches(Migration, _migrated_job, on=("spec", "metadata")),
        *after.WATCHES,
        *permits.PROTECTION_WATCHES,
        volumes.WATCH,
        *TABLE_WATCHES,
    )
    hooks = Hooks(status=_yield_move_slot, removal=_drop_rows, frozen_status=_frozen_status)

    def observe(self, resource: Job, reader: FleetReader) -> JobView | ArrayView:
        return observe(resource, reader) if resource.spec.tasks is None else array_view.observe(resource, reader)

    def decide(self, resource: Job, view: JobView | ArrayView, facts: Facts) -> Decision:
        if isinstance(view, ArrayView):
            return array_controller.decide(resource, view, facts)
        # Requests come first, because one that was accepted overrides an exit that has been reported since.
        builder = control.follow_requests(DecisionBuilder.of(resource, view, facts))
        builder = control.follow_cancellation(end_time.follow(builder, view.allocations))
        # A move needs to know where the job's data is, and its phase decides whether another instance may be chosen.
        builder = moves.advance(volumes.track(shared_node.track_data(builder)))
        if _may_replace_instance(builder):
            for step in CHOOSE_INSTANCE:
                builder = step(builder)
        for step in CONVERGE:
            builder = step(builder)
        if view.outranked and builder.reserved:
            await_offer = AwaitOffer(resource.spec.pool)
            return Decision(changes=(await_offer,), requeue_after=RETRY_SECONDS, postponed=True)
        return builder.decision()


def _may_replace_instance(builder: DecisionBuilder) -> bool:
    job, status = builder.job, builder.status
    is_over = job.deleting or status.cancellation is not None or status.ended or job.spec.is_over(builder.now)
    return not (is_over or moves.is_past_point_of_no_return(builder))


def end_if_deleted(builder: DecisionBuilder) -> DecisionBuilder:
    if not builder.job.deleting:
        return builder
    return gate.end_instance(builder, Request("scaleDown" if builder.view.is_owner_staying else "deletion")).builder


def stop_unwanted(builder: DecisionBuilder) -> DecisionBuilder:
    return stopping.request_stops(builder, kill=moves.killed_instances(builder) | eviction.killed_instances(builder))


def run_wanted(builder: DecisionBuilder) -> DecisionBuilder:
    """Track the desired instance, recover from its exit, or schedule the job. This step also sets the conditions."""
    if builder.job.deleting:
        return stopping.delete(builder)
    if moves.is_between_instances(builder):
        return moves.report_gap(builder)
    allocation = builder.wanted_allocation
    if allocation is not None:
        state, life = builder.states[allocation.instance], builder.wanted_life
        if life not in ENDED:
            return running.reconcile_running(_release_abandoned_allocations(builder), allocation, state)
        recovered = gang.after_end(cron.after_end(exits.after_end(builder, allocation, state)))
        if life == "presumedLost" and placement.may_return(builder, allocation):
            return placement.move_or_wait(builder, _with_ended_allocations(recovered), allocation)
        builder = recovered
    builder = _with_ended_allocations(builder)
    live = stopping.live_allocations(builder)
    if live and exits.has_succeeded(builder):  # during a move, whose new instance is still being stopped
        return placement.reconcile_unplaced(stopping.await_exits(builder, live))
    if live:
        return stopping.wait_for_stop(builder, live)
    if builder.status.requeuing:
        return placement.join_backlog(exits.with_last_exit(builder).with_status(requeuing=False, waiting_since=None))
    if (terms := builder.status.preemption) is not None and terms.preempted_for is not None:
        return placement.join_backlog(exits.with_last_exit(builder))  # its terms end with the capacity that it held
    return placement.reconcile_unplaced(
        builder, None if builder.job.spec.gang_size is None else gang_placement.schedule
    )


CHOOSE_INSTANCE: tuple[Step, ...] = (
    # First, so that a victim's exit is recorded as a preemption, and it keeps its place in the queue.
    preemption.give_way,
    # Before every other restart, because the instance that an update starts also picks up addresses and files.
    updates.advance,
    # After the update, whose new run sets the attempt that the members compare.
    gang.follow,
    # After the update, because dependencies are checked once per version.
    after.follow,
    # After the update, whose new run makes another attempt unnecessary.
    control.follow_rescue,
    # After the update, which clears a failure, and with it the retry.
    retries.follow,
    # After the update, so that a run that is due uses the new spec.
    cron.follow_schedule,
    addresses.restart_on_address_change,
    # After the update and the addresses, whose restarts close the connections too.
    demotion.restart,
    # After the restarts, because a deferred one holds back the reload, and a new instance needs none.
    reloading.advance,
    eviction.leave_failed_machine,
    launches.allocate_reported_devices,
    member_turns.yield_if_late,
    # After every step that defers a change, because an eviction clears the deferral.
    eviction.leave_drained_node,
    colocation.follow,
    # Last, because its deferral replaces any other, and a job that is being replaced has nothing to hand over.
    switching.request_switch,
)
"""Steps that may replace or reload the desired instance. They are skipped while the job or a move is ending it."""
CONVERGE: tuple[Step, ...] = (
    # These two end an instance even during a move's last phases, so they cannot be in `CHOOSE_INSTANCE`.
    eviction.leave_ended_reservation,
    volumes.follow,
    # After the evictions, which can fail a run.
    cron.close_failed_run,
    # After every step that defers an update, because it keeps only the pulls that a deferral needs.
    updates.cancel_pulls,
    # After the last change of the desired instance, which is the one that gets the lists.
    ready_lists.follow,
    # Before any stop is sent, because only an instance without a stop command takes a permit.
    end_if_deleted,
    # After the last step that ends an instance, and before the stop, which waits for the edge to confirm a hold.
    request_hold.follow,
    # Before `stop_unwanted`, which skips the stops that this step holds.
    delisting.hold_stops,
    # After the delisting, which an instance finishes before it waits for its dependents.
    stop_order.hold_stops,
    # After both, and before the stop, which kills a move's old instance once its timeout has passed.
    moves.pause_timeout,
    # Before `run_wanted`, which may replace an instance on a lost node, or decide to keep it after all.
    stop_unwanted,
    run_wanted,
    # These four need the allocation and the phase that `run_wanted` has recorded.
    member_turns.watch_new_allocation,
    time_limit.follow,
    gang.start_together,
    gang.cancel_obsolete_starts,
    # The reports amend the conditions that `run_wanted` has set, each on top of the previous one.
    cron_report.report,
    moves.report,
    updates.report,
    delisting.report,
    open_requests.report,
    causes.report,
    # After the reports, because it needs the job's final readiness.
    request_hold.settle,
    # After the reports, because it compares the job's final readiness with the stored one.
    permits.settle,
    retries.record_proof,
    # After `run_wanted`, which decides whether the job holds capacity, or still needs what is held for it.
    preemption.record_terms,
    queueing.keep_nomination,
    # Last, because it compares the final status with the stored one.
    gang.notify_members,
)
"""Steps that start the desired instance, stop all others, and then fill in the status."""


def _release_abandoned_allocations(builder: DecisionBuilder) -> DecisionBuilder:
    """Release the allocations of ended instances that are no longer needed after a move."""
    if len(builder.view.allocations) == 1:  # the desired instance's
        return builder
    keep = builder.protected_instances
    ended = _with_ended_allocations(builder).ended_allocations
    return builder.adding(
        ledger_changes=tuple(Release(allocation.id) for allocation in ended if allocation.instance not in keep)
    )


def _with_ended_allocations(builder: DecisionBuilder) -> DecisionBuilder:
    """Set `ended_allocations` to those whose instances have ended or never started, except a move's target."""
    allocations = (allocation for allocation in builder.view.allocations if allocation.instance != builder.move_target)
    ended = tuple(allocation for allocation in allocations if builder.life(allocation.instance) in RELEASABLE)
    return changed(builder, ended_allocations=ended)
