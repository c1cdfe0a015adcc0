"""Helpers for the move record in a job's status: its phases, their deadlines, and its outcome."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import exits
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.start import shared_node
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.controllers.workloads.disruption.stop_time import longest_stop
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.move_phases import has_had_turn
from rmctl.resources.kinds.job import Move, MovePhase, MoveStep
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.kinds.pool import Disruption, MigrationDeadlines
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.records.messages import NOT_READY
from rmctl.resources.status.endings import ENDED_PHASES

STOP_MARGIN_SECONDS = 15.0
"""Time allowed beyond the job's longest stop before its old instance is killed."""


def current_move(builder: DecisionBuilder) -> Move:
    move = builder.status.move
    assert move is not None
    return move


def phase_of(builder: DecisionBuilder) -> MovePhase:
    return current_move(builder).phase


def migration_of(builder: DecisionBuilder) -> Migration | None:
    name = current_move(builder).migration
    return next((migration for migration in builder.view.migrations if migration.name == name), None)


def abort_reason(builder: DecisionBuilder) -> str | None:
    """Return why the move should be aborted, or None."""
    job = builder.job
    move = current_move(builder)
    migration = migration_of(builder)
    if job.deleting:
        return "the job is being deleted"
    if not move.is_replacement and (migration is None or migration.deleting):
        return "the migration was deleted"
    if migration is not None and migration.spec.abort is not None:
        return migration.spec.abort.reason
    abandoned = move.migration in builder.view.abandoned and not has_had_turn(move.phase)
    if abandoned or builder.status.node in builder.view.evicting:
        return f"the drain of {builder.status.node} has ended"
    if not job.spec.active:
        return "the job was stopped and will not be restarted"
    if builder.status.phase in ENDED_PHASES:
        return f"the job has {'completed' if builder.status.phase == 'completed' else 'failed'}"
    if run_fingerprint(job.spec) != (move.fingerprint or builder.status.run_fingerprint):
        return "the job's spec has changed"
    return None


def with_fields(builder: DecisionBuilder, **fields: object) -> DecisionBuilder:
    """Update fields of the job's move. If the reason changes, enqueue the migration, whose status shows it."""
    before = current_move(builder)
    move = updated(before, **fields)
    modified = builder.with_status(move=move)
    if move.reason == before.reason:
        return modified
    return _enqueue_migration(modified)


def enter(builder: DecisionBuilder, phase: MovePhase, *, extra_seconds: float = 0.0) -> DecisionBuilder:
    """Advance the move to a phase, and enqueue the migration so that its status is updated.

    `extra_seconds` extends the phase's timeout.
    """
    steps = (*current_move(builder).steps, step_now(builder, phase, extra_seconds))
    return _enqueue_migration(with_fields(builder, steps=steps))


def restart_timeout(builder: DecisionBuilder) -> DecisionBuilder:
    """Give the current phase its whole timeout again, starting now."""
    *earlier, step = current_move(builder).steps
    renewed = updated(step, deadline=step_now(builder, step.name).deadline)
    return _enqueue_migration(with_fields(builder, steps=(*earlier, renewed)))


def start_over(builder: DecisionBuilder) -> DecisionBuilder:
    """Abandon a target that has not been started, and return to the first phase."""
    steps = (step_now(builder, "pending"),)
    fields = {"target": None, "target_node": None, "gpu_index": None, "reservation": None, "ready": False}
    return _enqueue_migration(with_fields(builder, steps=steps, reason="", **fields))


def _enqueue_migration(builder: DecisionBuilder) -> DecisionBuilder:
    move = current_move(builder)
    return (
        builder
        if move.is_replacement
        else builder.adding(enqueue=(Ref("migration", move.migration, builder.job.project),))
    )


def end(builder: DecisionBuilder, phase: MovePhase, reason: str) -> DecisionBuilder:
    """End the move with the final phase and reason.

    The phase `lost` also ends the desired instance, which does not count against the restart limit.
    """
    outcome = _outcome(builder, phase, reason)
    builder = with_fields(enter(builder, phase), reason=reason).with_status(migration=None)
    if phase != "lost":
        return builder.adding(events=(Event("JobUpdated", outcome, "Normal" if phase == "done" else "Warning"),))
    node = builder.status.node or current_move(builder).source_node
    lost = exits.unreported(builder, node, "moveLost", outcome)
    return gate.end_instance(
        builder, committed_request(builder), successor=lost, instance_id=None, instance_key=None
    ).builder


def end_unready(builder: DecisionBuilder) -> DecisionBuilder:
    """End the move as done, although the new instance is not ready."""
    return end(with_fields(builder, target_unready=True), "done", NOT_READY)


def committed_request(builder: DecisionBuilder) -> Request:
    """Return the request of a move that can no longer wait."""
    return Request("update" if current_move(builder).is_replacement else "move", committed=True)


def _outcome(builder: DecisionBuilder, phase: MovePhase, reason: str) -> str:
    """Describe the move's outcome for the job's events: its source, its target and who requested it."""
    move = current_move(builder)
    migration = migration_of(builder)
    request_reason = f" ({migration.spec.reason})" if migration is not None and migration.spec.reason else ""
    route = f" from {move.source_node} to {move.target_node}" if move.target_node else ""
    detail = f": {reason}" if reason else ""
    initiator = "its update" if move.is_replacement else f"migration/{move.migration}"
    match phase:
        case "done":
            return f"moved{route} by {initiator}{request_reason}{detail}"
        case "lost":
            return f"lost both instances while being moved{route} by {initiator}{request_reason}{detail}"
        case _:
            return f"was not moved{route} by {initiator}{request_reason}{detail}"


def step_now(builder: DecisionBuilder, phase: MovePhase, extra_seconds: float = 0.0) -> MoveStep:
    seconds = _timeout_seconds(builder, phase)
    deadline = None if seconds is None else builder.now + seconds + extra_seconds
    return MoveStep(name=phase, started_at=builder.now, deadline=deadline)


def _timeout_seconds(builder: DecisionBuilder, phase: MovePhase) -> float | None:
    """Return the phase's timeout in seconds, or None if it has none."""
    pool = builder.view.pool
    limits = MigrationDeadlines() if pool is None else pool.spec.migration
    limits = limits.allowing(builder.job.spec.readiness)
    stopping = limits.stopping_source_ms
    match phase:
        case "placing":
            return limits.placing_ms / 1000
        case "preparing":
            return limits.preparing_ms / 1000
        case "awaitingTarget":
            return limits.awaiting_target_ms / 1000
        case "cutover":
            return limits.cutover_ms / 1000
        case "startingTarget":
            return limits.starting_target_ms / 1000 + shared_node.longest_stop_seconds(builder)
        case "stoppingSource":
            stop = longest_stop(builder.job)
            return stop.seconds + STOP_MARGIN_SECONDS if stopping is None else stop.wait_seconds + stopping / 1000
        case _:
            return None


def describe_short_timeout(builder: DecisionBuilder) -> str:
    """Return a clause that names the pool's timeout if it has cut the new instance's grace period short, or ""."""
    spec = builder.job.spec
    phase = phase_of(builder)
    if spec.readiness is None or phase not in ("startingTarget", "awaitingTarget"):
        return ""
    if (_timeout_seconds(builder, phase) or 0.0) >= spec.readiness.grace_seconds:
        return ""
    return f": migration.{phase}Ms in pool {spec.pool} is shorter than the job's readiness.graceSeconds"


def placing_deadline(builder: DecisionBuilder) -> float:
    """Return when the current phase will have lasted as long as the `placing` timeout."""
    return current_move(builder).steps[-1].started_at + (_timeout_seconds(builder, "placing") or 0.0)


def disruption_of(builder: DecisionBuilder) -> Disruption:
    return Disruption() if builder.view.pool is None else builder.view.pool.spec.disruption


def is_timed_out(move: Move, now: float) -> bool:
    deadline = move.steps[-1].deadline
    return deadline is not None and now >= deadline
