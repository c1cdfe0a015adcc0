"""Reconciles a job: schedules it, starts and stops its instances, and restarts it up to its restart limit.

`docs/internals/job-controller.md` explains the stages and the packages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from rmctl.controllers.fleet.changes import AwaitOffer
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job.array import controller as array_controller
from rmctl.controllers.kinds.job.array import view as array_view
from rmctl.controllers.kinds.job.array.view import ArrayView
from rmctl.controllers.kinds.job.convergence import end_if_deleted, run_wanted, stop_unwanted
from rmctl.controllers.kinds.job.core import causes, kept_spec, proxy_targets, ready_lists, retries, spare_crashes
from rmctl.controllers.kinds.job.core.decision import RETRY_SECONDS, DecisionBuilder
from rmctl.controllers.kinds.job.core.view import JobView
from rmctl.controllers.kinds.job.gang import attempts as gang
from rmctl.controllers.kinds.job.gate import flaps, permits
from rmctl.controllers.kinds.job.moves import colocation
from rmctl.controllers.kinds.job.moves import progress as moves
from rmctl.controllers.kinds.job.place import launches, member_turns, queueing, reservation_waits, tenure
from rmctl.controllers.kinds.job.replace import (
    adoption,
    control,
    cron,
    end_time,
    eviction,
    preemption,
    reloading,
    switching,
    updates,
)
from rmctl.controllers.kinds.job.start import (
    addresses,
    after,
    cron_report,
    demotion,
    probe_trial,
    shared_node,
    time_limit,
    undeclared_data,
    volumes,
)
from rmctl.controllers.kinds.job.stop import delisting, open_requests, request_hold, stop_order, warning
from rmctl.controllers.kinds.job.watches import HOOKS, WATCHES
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.kinds.job import Job

Step = Callable[[DecisionBuilder], DecisionBuilder]
Stage = tuple[Step, ...]

ACCEPT: Stage = (
    # First, so that no step relies on a kept spec that cannot run.
    kept_spec.drop_if_unusable,
    # Before any step asks the gate.
    flaps.track,
    reservation_waits.record_earlier_wait,
    # Before the exit is handled, because a request that was accepted overrides an exit that has been reported since.
    control.carry_out_requests,
    end_time.stop_when_reached,
    control.enforce_cancellation,
    # A move needs to know where the job's data is.
    shared_node.track_data,
    volumes.track,
    undeclared_data.track,
    # The move's phase decides whether another instance may be chosen.
    moves.advance,
)
"""Carries out what has been decided already: a user's request, the job's end time, or a move."""

RESTART: Stage = (
    # First, so that a victim's exit is recorded as a preemption, and it keeps its place in the queue.
    preemption.give_way,
    # Before the update, which would otherwise wait for its peers only to start nothing.
    control.stop_if_scaled_to_zero,
    # Before every other restart, because the instance that an update starts also picks up addresses and files.
    updates.advance,
    reloading.hold,
    # After the update, whose instance gets the new probe too.
    probe_trial.restart_if_stuck,
    # After the two steps that decide on the stored spec. If they have deferred it, the others act on the kept one.
    kept_spec.enter,
    # After the update, whose new run sets the attempt that the members compare.
    gang.catch_up,
    # After the update, because dependencies are checked once per version.
    after.check_dependencies,
    # After the update, whose new run makes another attempt unnecessary.
    control.leave_abandoned_machine,
    # After the update, which clears a failure, and with it the retry.
    retries.try_again,
    spare_crashes.forget_once_stable,
    # After the update, so that a run that is due uses the new spec.
    cron.run_on_schedule,
    addresses.restart_on_address_change,
    # After the update and the addresses, whose restarts close the connections too.
    demotion.restart,
    # After the restarts, because a deferred one holds back the reload, and a new instance needs none.
    reloading.advance,
)
"""Decides whether the job needs another instance, or a reload."""

RELOCATE: Stage = (
    eviction.leave_failed_machine,
    launches.allocate_reported_devices,
    member_turns.yield_if_late,
    # After every step that defers a change, because an eviction clears the deferral.
    eviction.leave_drained_node,
    colocation.join_moved_partner,
    # Last, because its deferral replaces any other, and a job that is being replaced has nothing to hand over.
    switching.request_switch,
)
"""Decides whether the instance has to leave its node."""

STOP: Stage = (
    # These two end an instance even during a move's last phases, so they cannot be in `RELOCATE`.
    eviction.leave_ended_reservation,
    volumes.stop_for_data,
    # After the evictions, which can fail a run.
    cron.close_failed_run,
    # After the last change of the desired instance, which is the one that gets the lists.
    ready_lists.send_changes,
    # Before any stop is sent, because only an instance without a stop command takes a permit.
    end_if_deleted,
    # After the last step that ends an instance, and before the stop, which waits for the edge to confirm a hold.
    request_hold.begin_or_cancel,
    # Before `stop_unwanted`, which skips the stops that this step holds.
    delisting.hold_stops,
    # After the delisting, which an instance finishes before it waits for its dependents.
    stop_order.hold_stops,
    # After both, and before the stop, which kills a move's old instance once its timeout has passed.
    moves.pause_timeout,
    # Before `run_wanted`, which may replace an instance on a lost node, or decide to keep it after all.
    stop_unwanted,
)
"""Ends an instance that cannot wait for a move, and stops each undesired one once its clients have left it."""

RUN: Stage = (
    run_wanted,
    # These five need the allocation and the phase that `run_wanted` has recorded.
    member_turns.watch_new_allocation,
    time_limit.send_change,
    eviction.warn_of_end,
    gang.start_together,
    gang.cancel_obsolete_starts,
    # After the evictions, since an evicted job needs the instance that its move was waiting for.
    launches.forget_awaited_node,
)
"""Places, starts or tracks the desired instance, and sets the phase and the conditions."""

REPORT: Stage = (
    # First, because the reports compare the run with the stored spec.
    kept_spec.leave,
    # After every step that defers an update, because it keeps only the pulls that a deferral needs.
    updates.cancel_pulls,
    probe_trial.try_new_probes,
    # The reports amend the conditions that `run_wanted` has set, each on top of the previous one.
    cron_report.report,
    moves.report,
    updates.report,
    delisting.report,
    open_requests.report,
    warning.track,
    causes.report,
)
"""Adds what each feature knows to the conditions."""

SETTLE: Stage = (
    # After the reports, because it needs the job's final readiness.
    request_hold.settle,
    # After the reports, because it compares the job's final readiness with the stored one.
    permits.settle,
    retries.record_proof,
    # After `run_wanted`, which decides whether the job holds capacity, or still needs what is held for it.
    preemption.record_terms,
    preemption.report_loans,
    queueing.keep_nomination,
    reservation_waits.report,
    # After the last step that changes the phase, because these compare the final status with the stored one.
    colocation.notify_partners,
    gang.notify_members,
    tenure.notify_reservations,
    # After every step that sends a command, since a start or a write of files changes what is in use.
    kept_spec.settle,
    proxy_targets.record,
)
"""Releases what the job no longer needs, and enqueues the jobs that are waiting for it."""


class JobController:
    """Keeps at most one desired instance of each job running, on a node chosen by the placer.

    The run generation and attempt in the job's status identify that instance. A step that replaces the instance
    increments one of them in the same commit that abandons the old instance, so nothing is counted twice.
    """

    kind = "job"
    watches = WATCHES
    hooks = HOOKS

    def observe(self, resource: Job, reader: FleetReader) -> JobView | ArrayView:
        if resource.spec.tasks is not None:
            return array_view.observe(resource, reader)
        return kept_spec.observe(resource, reader)

    def decide(self, resource: Job, view: JobView | ArrayView, facts: Facts) -> Decision:
        if isinstance(view, ArrayView):
            return array_controller.decide(resource, view, facts)
        builder = DecisionBuilder.of(resource, view, facts)
        if resource.status.survivor is not None:
            return adoption.decide(builder, resource.status.survivor).decision()
        if (amendment := tenure.amend(builder, tenure.list_in_use(builder))) is not None:
            return amendment
        builder = _run(ACCEPT, builder)
        if _may_replace_instance(builder):
            builder = _run(RESTART + RELOCATE, builder)
        builder = _run(STOP + RUN + REPORT + SETTLE, builder)
        if view.outranked and builder.reserved:
            await_offer = AwaitOffer(resource.spec.pool)
            return Decision(changes=(await_offer,), requeue_after=RETRY_SECONDS, postponed=True)
        return builder.decision()


def _run(steps: Iterable[Step], builder: DecisionBuilder) -> DecisionBuilder:
    for step in steps:
        builder = step(builder)
    return builder


def _may_replace_instance(builder: DecisionBuilder) -> bool:
    job = builder.job
    status = builder.status
    is_over = job.deleting or status.cancellation is not None or status.ended or job.spec.is_over(builder.now)
    return not (is_over or moves.is_past_point_of_no_return(builder))
