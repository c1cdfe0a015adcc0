"""Asks the bundle to switch to its standby before a drain or a volume operation takes the active job away.

The request is a deferral with the reason `Active`, the same that an update or a migration records when its turn comes.
A move with `overlap` or `handover` keeps the replica serving, so it needs a switch only if the drain is forced.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.gate import permits
from rmctl.controllers.workloads.disruption import policy as disruption
from rmctl.controllers.workloads.disruption.maintenance_windows import next_opening
from rmctl.controllers.workloads.disruption.policy import Request, Subject, Wait
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import DisruptionCause, Job
from rmctl.resources.reasons import PROTECTED
from rmctl.resources.values import changed


def request_switch(builder: DecisionBuilder) -> DecisionBuilder:
    spec = builder.job.spec
    view = builder.view
    if spec.failover_seconds is None or spec.is_standby or not (view.drains or view.volumes):
        return builder
    if builder.wanted_life != "serving":
        return builder
    for volume in view.volumes.values():
        if volume and (operation := volume.status.operation) and operation.awaits_switch_of == spec.bundle:
            message = f"its replica is active, so the bundle switches before the {operation.action} of {volume.ref}"
            return builder.deferring(_cause(builder, "restart"), "Active", message, volume.ref)
    drain = view.drains.get(builder.status.node or "")
    if drain is None or not drain.is_active or drain.spec.targets is not None:  # a planned move always has a target
        return builder
    if (wait := _find_wait(builder, drain)) is None:
        return builder
    return permits.wait(builder, _cause(builder, "move"), wait)


def _cause(builder: DecisionBuilder, default: DisruptionCause) -> DisruptionCause:
    """Keep the cause of a change that is deferred already, so that the job is still reported as outdated."""
    if builder.status.deferred is not None:
        return builder.status.deferred.cause
    return "update" if builder.outdated else default


def _find_wait(builder: DecisionBuilder, drain: Drain) -> Wait | None:
    """Return the wait for the switch, if nothing else keeps the job from leaving, apart from a place to go."""
    view = builder.view
    is_forced = disruption.is_forced(drain)
    standby = [other for other in view.sibling_jobs if other.spec.is_standby and disruption.is_vital(other)]
    if any(job.status.observed_generation != job.generation or disruption.is_preparing_update(job) for job in standby):
        return None  # it would ask to switch back, and each switch restarts its preparation
    drains = filter(None, (view.sibling_drains.get(other.status.node or "") for other in standby))
    if any(disruption.is_forced(other) or not is_forced for other in drains):
        return None  # the standby has to leave just as soon, and would ask to switch back
    subject = permits.subject_of(builder)
    staying = [other for other in view.sibling_jobs if not _is_leaving_too(builder, other)]
    if is_forced:
        successor = disruption.find_successor(subject.job, staying)
        return None if successor is None else Wait("Active", Subject.of(successor))
    if view.pool is not None and next_opening(view.pool.spec.disruption.windows, builder.now) is not None:
        return None
    if _should_await_turn(builder):
        return None
    request = Request("move")  # after `rmctl stop`, no new instance takes over
    if builder.job.spec.active:
        request = disruption.move_request(subject.job, view.sibling_jobs, forced=False, drain=drain.spec)
    request = changed(request, switch_only=True)
    verdict = disruption.check_rules(subject, staying, request, view.budget)
    if not isinstance(verdict, Wait) or verdict.reason != "Active":
        return None
    for peer in (other for other in view.sibling_jobs if _is_leaving_too(builder, other)):  # it is demoted too
        own = disruption.may_disrupt(peer, staying, request, view.budget)
        if disruption.is_protected(peer) or (isinstance(own, Wait) and own.reason == PROTECTED):
            return None
    return verdict


def _is_leaving_too(builder: DecisionBuilder, other: Job) -> bool:
    """Return True for a ready peer in the job's replica that cannot stand in for it, because it is drained too."""
    is_peer = (other.spec.role, other.spec.entry) == (builder.job.spec.role, builder.job.spec.entry)
    return is_peer and disruption.is_available(other) and other.status.node in builder.view.sibling_drains


def _should_await_turn(builder: DecisionBuilder) -> bool:
    """A demoted job must close immediately, which its move can do only once prepared. The move then switches."""
    move = builder.active_move
    spec = builder.job.spec
    is_preparing = move is not None and move.phase == "preparing" and move.strategy == "stopThenStart"
    return is_preparing and spec.on_demotion == "restart"
