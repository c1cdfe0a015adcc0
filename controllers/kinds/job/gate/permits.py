"""Disruption permits: a job acquires one before it is disrupted, and releases it once it is ready again."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.core.life import MAY_BE_RUNNING
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.workloads import move_phases
from rmctl.controllers.workloads.disruption import policy as disruption
from rmctl.controllers.workloads.disruption.causes import NEW_VERSION
from rmctl.controllers.workloads.disruption.policy import Budget, Proceed, Request, RolloutHold, Subject, Wait
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.peers import after_backup
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import DisruptionCause, Job, Permit, Phase
from rmctl.resources.kinds.job_fields.protection import protection_of
from rmctl.resources.kinds.version_record import condemned_runs
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.task_rows import Slot
from rmctl.resources.values import changed
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


class Permitted(NamedTuple):
    builder: DecisionBuilder


class Deferred(NamedTuple):
    """A rule forbids the disruption for now. The builder records what the job is waiting for."""

    builder: DecisionBuilder
    wait: Wait


def _jobs_of(tx: Tx, bundle: Bundle) -> list[Ref]:
    return [child.ref for child in resources.children(tx, bundle.uid) if isinstance(child, Job)]


def _is_protection_changed(before: Bundle, after: Bundle) -> bool:
    return protection_of(before) != protection_of(after)


FIRST_RUN = Proceed(needs_permit=False)
"""A job that has never had a run has no instance to disrupt."""
PROTECTION_WATCHES = (
    Watches(Bundle, _jobs_of, on=("metadata",), when=_is_protection_changed),
    Watches(Bundle, lambda tx, bundle: _jobs_of(tx, bundle) if protection_of(bundle) else (), on=("spec",)),
)
"""The second is for a write that also changes the spec. Every creation passes `when`, so it cannot use that."""


def acquire(builder: DecisionBuilder, request: Request) -> Permitted | Deferred:
    """Acquire a disruption permit, or record what is blocking it."""
    if request.is_unconditional and _is_already_granted(builder, request):
        return Permitted(builder)
    verdict = check(builder, request)
    if isinstance(verdict, Wait):
        return Deferred(wait(builder, request.stored_as, verdict), verdict)
    return Permitted(_take(builder, request, verdict))


def _is_already_granted(builder: DecisionBuilder, request: Request) -> bool:
    permit = builder.status.disruption
    is_held = permit is not None and (permit.cause, permit.instance) == (request.stored_as, builder.wanted)
    return is_held or instances.parse_id(builder.wanted).stop_key in builder.view.effects


def check(builder: DecisionBuilder, request: Request) -> Proceed | Wait:
    """Return whether the job may be disrupted now or has to wait."""
    view = builder.view
    if not (view.allocations or builder.status.run_fingerprint or builder.job.spec.gang_size):
        return FIRST_RUN
    request = request.during(view.drains.get(builder.status.node or ""), builder.now)
    subject = subject_of(builder)
    if builder.wanted_life == "presumedLost" and not _replaces_lost_instance(builder, request):
        subject = subject._replace(is_unheard=True)
    if request.cause in NEW_VERSION and _is_restarting_unchanged(builder):
        # A change that could not have stopped the instance must not profit from a backup or a new address.
        verdict = disruption.check_rules(subject._replace(is_serving=True), view.sibling_jobs, request, view.budget)
        if isinstance(verdict, Wait) and not verdict.is_brief:
            return verdict
    verdict = disruption.check_rules(subject, view.sibling_jobs, request, view.budget)
    return after_backup(builder.job, view.sibling_jobs, verdict) if request.cause == "addresses" else verdict


def _replaces_lost_instance(builder: DecisionBuilder, request: Request) -> bool:
    """An update first makes sure that its instance can start. If it starts none, it must respect a protection."""
    spec = builder.job.spec
    if request.cause not in ("update", "ownerRestart", "newSchedule"):
        return request.cause in ("jobRestart", "stoppedJob", "scaleToZero")
    becomes_cron = spec.schedule is not None and builder.status.schedule is None
    starts_later = becomes_cron or (spec.start_date_time or 0.0) > builder.now
    return builder.status.protection is None or not starts_later


def _is_restarting_unchanged(builder: DecisionBuilder) -> bool:
    permit = builder.status.disruption
    return builder.view.kept is not None and permit is not None and permit.cause in ("addresses", "restart")


def defer_relocation(builder: DecisionBuilder, request: Request) -> DecisionBuilder | None:
    """Defer an update that has chosen another node, if the new address would restart a protected job."""
    verdict = check(builder, changed(request, relocates=True))
    if isinstance(verdict, Wait) and verdict.address_of is not None:
        return wait(builder, request.stored_as, verdict)
    return None


def check_slot(builder: DecisionBuilder, slot: Slot, request: Request) -> Proceed | Wait:
    """Like `check`, for an array's slot, which has no peers and takes no permit."""
    if request.is_unconditional or slot.state == "placed":
        return Proceed(needs_permit=False)
    is_silent = builder.view.node(slot.node).silent
    subject = Subject.of(changed(builder.job, status=builder.status))._replace(
        node=slot.node,
        phase="running",
        may_have_started=True,
        is_serving=not is_silent,
        is_unheard=is_silent,
        is_paused=False,
    )
    return disruption.check_rules(subject, (), request, Budget())


def wait(builder: DecisionBuilder, cause: DisruptionCause, verdict: Wait) -> DecisionBuilder:
    job = builder.job
    node = builder.status.node or ""
    if verdict.reason == "UpdateBlocked" and verdict.job.uid == job.uid:
        return builder  # the update's own deferral says why, and is what invokes the rule
    drain = builder.view.drains.get(node)
    escalates_at = None if drain is None else disruption.drain_escalates_at(drain)
    on = {verdict.job.ref, job.belongs_to, Ref("drain", node)}
    if verdict.reason == "NodeSilent":
        on.add(Ref("node", verdict.subject.node or ""))
    if verdict.reason == "Active":  # a protection of any of them withdraws the request to switch
        on.update(other.ref for other in builder.view.sibling_jobs if other.spec.role == job.spec.role)
    message = disruption.explain(verdict, cause)
    if verdict.reason == "WaitingForJob" and verdict.subject.rollout_hold == "halted":
        message += f", because {builder.view.halted_by} does not work with the new spec"
        # A peer's failure can make this job the last ready one, and a wait for any other sibling can hide that.
        on.update(other.ref for other in builder.view.sibling_jobs)
    if verdict.address_of is not None and (protection := verdict.job.status.protection) is not None:
        # The protection may have ended since it was observed, and `waiting` ignores a time that has passed.
        builder = builder.waiting(verdict.stored_as, until=protection.until).requeue_at(protection.until)
    named = sorted(ref for ref in on if ref.name and ref != job.ref)
    is_halted = (builder.outdated or cause == "reload") and rollout_hold(builder) is not None
    return builder.deferring(cause, verdict.stored_as, message, *named, until=escalates_at, halted=is_halted)


def rollout_hold(builder: DecisionBuilder) -> RolloutHold | None:
    """Return why the job must keep its version, provided that it is serving with it or can restart with it."""
    view = builder.view
    if not (view.is_superseded or view.halted_by) or not is_service(builder.job.spec):
        return None
    if view.kept is None and (builder.wanted_life != "serving" or not builder.job.spec.active):
        return None
    return "superseded" if view.is_superseded else "halted"


def _take(builder: DecisionBuilder, request: Request, verdict: Proceed) -> DecisionBuilder:
    if not verdict.needs_permit:
        return builder
    grant = disruption.grant(builder.job, builder.wanted, request, verdict, builder.view.budget, builder.now)
    return builder.with_status(disruption=grant.permit).adding(events=grant.warnings)


def subject_of(builder: DecisionBuilder) -> Subject:
    """Describe the desired instance by its life state, since the status may lag behind the node's latest report."""
    job = changed(builder.job, status=builder.status)
    life = builder.wanted_life
    allocation = builder.wanted_allocation
    phase: Phase = "pending"
    if life == "serving":
        phase = "running"
    elif life in MAY_BE_RUNNING:
        phase = "starting"
    return Subject(
        job=job,
        node=allocation.node if allocation is not None and life in ("unheard", "presumedLost") else job.status.node,
        phase=phase,
        may_have_started=life in MAY_BE_RUNNING,
        is_serving=life == "serving",
        is_unheard=life == "unheard",
        pending_change=disruption.pending_change_of(job, is_observed=True),
        keeps_spec=builder.stored is not None and not disruption.awaits_older_instance(job),
        rollout_hold=rollout_hold(builder),
        is_condemned=job.status.run_fingerprint in condemned_runs(builder.view.owner_versions),
    )


def settle(builder: DecisionBuilder) -> DecisionBuilder:
    """Release a permit that is no longer needed, and enqueue the siblings that are waiting for this job."""
    builder = _renew_after_hold(builder)
    permit = builder.status.disruption
    if permit is not None and _is_needed(builder, permit):
        builder = builder.requeue_at(permit.deadline if permit.deadline > builder.now else None)
    elif permit is not None:
        builder = builder.with_status(disruption=None)
    waiting = [job for job in builder.view.sibling_jobs if job.status.deferred is not None]
    if not waiting or _availability(builder.job) == _availability(changed(builder.job, status=builder.status)):
        return builder
    return builder.adding(enqueue=_queue_heads(waiting))


def _renew_after_hold(builder: DecisionBuilder) -> DecisionBuilder:
    """Start the permit's timeout when a volume lets the job start again, however long a backup or a move has taken."""
    permit = builder.status.disruption
    if permit is None or not builder.view.volumes:
        return builder
    statuses = (volume.status for volume in builder.view.volumes.values() if volume is not None)
    operations = (each for status in statuses for each in (status.operation, *status.finished) if each)
    ends = (each.switched_at or each.ended_at or 0.0 for each in operations if each.stopped_at is not None)
    released_at = max(ends, default=0.0)
    if released_at <= permit.since:
        return builder
    deadline = released_at + permit.deadline - permit.since
    return builder.with_status(disruption=updated(permit, since=released_at, deadline=whole_milliseconds(deadline)))


def _is_needed(builder: DecisionBuilder, permit: Permit) -> bool:
    if builder.view.is_held_for_operation and permit.cause == "restart" and not builder.job.deleting:
        return True
    status = builder.status
    move = builder.status.move
    moving = move is not None and not move.is_finished and move_phases.has_had_turn(move.phase)
    if moving and builder.wanted == permit.instance:
        return True  # until the old instance is stopped, the timeouts of the move's phases apply instead
    disrupted = next(
        (allocation for allocation in builder.view.allocations if allocation.instance == permit.instance), None
    )
    allocation = (
        builder.wanted_allocation or disrupted
    )  # `status.node` may belong to an older instance that is still stopping
    node = status.node if allocation is None else allocation.node
    if builder.now >= permit.deadline or (node is not None and builder.view.node(node).lost):
        return False
    if builder.job.deleting:
        return builder.finalizers is None
    if builder.wanted == permit.instance:
        return permit.cause == "reload" and _is_reloading(builder)
    if moving and not disruption.is_serving(changed(builder.job, status=status)):
        return True  # a handover's new instance is ready before it has taken over
    state = builder.wanted_state
    has_been_ready = isinstance(state, Running) and state.row.state == "ready"
    return status.phase in ("stopping", "pending", "starting", "running") and not has_been_ready


def _is_reloading(builder: DecisionBuilder) -> bool:
    """A request to switch replaces the reason of the reload's deferral, but keeps its cause."""
    deferred = builder.status.deferred
    if deferred is None:
        return False
    return deferred.reason == "Reloading" or (deferred.cause, deferred.reason) == ("reload", "Active")


def _availability(job: Job) -> tuple[object, ...]:
    """Return the parts of the job's status that determine whether and when a sibling gets a disruption permit."""
    status = job.status
    waits_for = None if status.deferred is None else status.deferred.reason
    return status.disruption, disruption.is_serving(job), status.phase, status.observed_generation, waits_for


def _queue_heads(waiting: list[Job]) -> tuple[Ref, ...]:
    """Group the jobs waiting for a permit by what they are waiting for, and return the first job of each group.

    Only that job needs to be enqueued, because it enqueues the next one when it stops waiting.
    """
    heads: dict[tuple[object, ...], Ref] = {}
    for job in waiting:
        deferred = job.status.deferred
        spec = job.spec
        if deferred is not None and deferred.reason in ("Busy", "LastReady", "Active", "RunningToCompletion"):
            group = "" if spec.node_service else spec.entry
            heads.setdefault((spec.role, group, deferred.cause, deferred.reason), job.ref)
    return tuple(heads.values())
