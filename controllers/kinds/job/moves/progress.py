"""Moves a job to another node, for a migration or for an update.

The move's entire state is stored in the job's status. `advance` runs at the start of each reconcile and steps through
the phases in `move_phases` as far as it can. Once the old instance (the source) is to be stopped, the new one (the
target) becomes the desired instance. The remaining reconcile steps then stop the source and report the target's status.
"""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.fleet.changes import FreeSlot
from rmctl.controllers.kinds.job.core import effects, instance_fields, instances, kept_spec, messages, restart_fields
from rmctl.controllers.kinds.job.core.conversions import placement_of
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instance_fields import Placement
from rmctl.controllers.kinds.job.core.instances import Exited, InstanceState, Running, StartRefused, StartSent
from rmctl.controllers.kinds.job.core.life import RELEASABLE, REPLACEABLE
from rmctl.controllers.kinds.job.core.restart_policy import (
    FAILURE,
    RULES,
    refusal_event,
    with_new_run,
    with_refusal,
)
from rmctl.controllers.kinds.job.core.transitions import to_starting, to_stopping
from rmctl.controllers.kinds.job.gate import gate, permits
from rmctl.controllers.kinds.job.moves import colocation, dependency_wait, pause_delay
from rmctl.controllers.kinds.job.moves import record as move_record
from rmctl.controllers.kinds.job.moves import start as move_start
from rmctl.controllers.kinds.job.place import launches
from rmctl.controllers.kinds.job.start import checks, replica_restart, shared_node, slow_start, undeclared_data
from rmctl.controllers.kinds.job.start.command import build_start, target_key
from rmctl.controllers.kinds.job.stop import delisting
from rmctl.controllers.scheduling.loans import is_loan_due
from rmctl.controllers.workloads import move_phases
from rmctl.controllers.workloads.disruption.policy import Wait, explain
from rmctl.controllers.workloads.move_phases import MoveState, TargetState
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import next_after
from rmctl.resources.kinds.job import FailedReplacement, LastExit, Move, MovePhase
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import PROTECTED, Reason
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import CANCELLED, Effect, EffectRecord
from rmctl.resources.records.machine import are_planned
from rmctl.resources.status.endings import ENDED_PHASES
from rmctl.resources.values import changed

CLOSE_SECONDS = 5.0
"""How long an update's move stays in the status after it has ended, which also spaces the update's attempts."""


def advance(builder: DecisionBuilder) -> DecisionBuilder:
    """Begin, continue or close the job's move."""
    return move_start.pass_turn(colocation.enqueue_after_step(_advance(builder)))


def _advance(builder: DecisionBuilder) -> DecisionBuilder:
    move = builder.status.move
    if move is not None and move.is_finished and _is_settled(builder, move):
        builder = _close(builder)
        move = None
    if move is None:
        migration = next((candidate for candidate in builder.view.migrations if not candidate.status.is_finished), None)
        if migration is None:
            return builder
        builder = move_start.begin_migration(builder, migration)
    if builder.active_move is not None:  # once this move is over, the next may begin
        builder = move_start.reject_other_migrations(builder)
    builder = move_start.abandon_unusable_target(builder)
    if move_record.phase_of(builder) in ("pending", "placing"):
        builder = move_start.find_target(builder)
    if move_record.phase_of(builder) in ("pending", "placing"):
        return builder
    return _advance_phases(_record_position(dependency_wait.pace_move(builder)))


def is_past_point_of_no_return(builder: DecisionBuilder) -> bool:
    """Return True if the move is active, and its old instance has been told to stop or has reported its position."""
    move = builder.active_move
    return move is not None and move_phases.is_irreversible(move)


def is_between_instances(builder: DecisionBuilder) -> bool:
    """Return True if the old instance is stopping or has ended, and the new one is not serving yet."""
    move = builder.active_move
    if move is None or not is_past_point_of_no_return(builder):
        return False
    return move.strategy == "stopThenStart" or _target_state(builder, move) == "over"


def report_gap(builder: DecisionBuilder) -> DecisionBuilder:
    """Report the status of a job that is between its old and new instances."""
    move = move_record.current_move(builder)
    if move.phase == "stoppingSource":
        message = f"is stopping on {move.source_node} and will then start on {move.target_node}"
        ready = condition("Ready", False, "Stopping", message)
        if builder.view.node(move.source_node).silent and builder.life(move.source) not in REPLACEABLE:
            message = (
                f"must stop on {move.source_node}, which is not responding, before it can start on {move.target_node}"
            )
            ready = condition("Ready", None, "NodeSilent", message)
        return builder.transition(to_stopping).report(ready, placed_on=move.target_node)
    if awaited := replica_restart.find_awaited(builder, move.target_node or ""):
        return replica_restart.wait(builder.transition(to_starting), move.target_node or "", awaited)
    ready = condition(
        "Ready", False, "Starting", f"is starting on {move.target_node} after moving from {move.source_node}"
    )
    return slow_start.track(builder).transition(to_starting).report(ready, placed_on=move.target_node)


def pause_timeout(builder: DecisionBuilder) -> DecisionBuilder:
    """Suspend the move's `stoppingSource` timeout until the stop command is sent.

    That timeout is the old instance's grace period, so it must not run while the stop is being delayed.
    """
    move = builder.status.move
    if move is None or move.phase != "stoppingSource":
        return builder
    stop = next((stop for stop in builder.status.pending_stops if stop.instance == move.source), None)
    if stop is None and all(before.instance != move.source for before in builder.job.status.pending_stops):
        return builder
    deadline = move_record.step_now(builder, move.phase).deadline if stop is None else None
    steps = (*move.steps[:-1], updated(move.steps[-1], deadline=deadline))
    return move_record.with_fields(builder, steps=steps, reason="" if stop is None else delisting.explain(stop))


def killed_instances(builder: DecisionBuilder) -> frozenset[str]:
    """Return the move's old instance if it must be killed because it has not stopped within its grace period."""
    move = builder.active_move
    late = move is not None and move.phase == "stoppingSource" and move_record.is_timed_out(move, builder.now)
    return frozenset({move.source}) if move is not None and late else frozenset()


def report(builder: DecisionBuilder) -> DecisionBuilder:
    """Add the move to the conditions, and reconcile again when its phase times out."""
    move = builder.status.move
    if move is None:
        return builder
    if move.is_finished:  # an update's move has no migration to enqueue the job for cleanup
        if move.is_replacement and _is_next_migration_due(builder, move):
            return builder.requeue_at(builder.now)
        closes_at = move.steps[-1].started_at + CLOSE_SECONDS if move.is_replacement else None
        return builder.requeue_at(next_after(builder.now, [closes_at, _retained_until(builder)]))
    destination = f" to {move.target_node}" if move.target_node else ""
    detail = f": {move.reason}" if move.reason else ""
    reason: Reason = "Interrupted" if move.source_node in builder.view.interrupted else "Migrating"
    initiator = "its update" if move.is_replacement else f"migration/{move.migration}"
    moving = condition("Moving", True, reason, f"is moving{destination}, in phase {move.phase} of {initiator}{detail}")
    progress = (
        f"the old instance on {move.source_node} is stopping"
        if is_past_point_of_no_return(builder)
        else f"is moving{destination}"
    )
    conditions = [
        existing if builder.outdated else _as_moving(existing, progress) for existing in builder.status.conditions
    ]
    builder = builder.with_status(conditions=(*conditions, moving))
    deadline = move.steps[-1].deadline
    if move_phases.has_had_turn(move.phase):
        return builder.requeue_at(next_after(builder.now, [deadline]))
    if builder.status.phase in ENDED_PHASES and builder.job.status.phase not in ENDED_PHASES:
        builder = builder.requeue_at(builder.now)  # `advance` ran before the job ended, and has yet to abort the move
    nodes = (Ref("node", move.target_node or ""), Ref("drain", builder.status.node or ""))
    peers = (peer.ref for peer in builder.colocated)
    on = (Ref("pool", builder.job.spec.pool), *(ref for ref in nodes if ref.name), *peers)
    return builder.waiting("Capacity" if move.phase == "placing" else "Moving", *on, until=deadline)


def _is_next_migration_due(builder: DecisionBuilder, move: Move) -> bool:
    is_waiting = any(not migration.status.is_finished for migration in builder.view.migrations)
    return is_waiting and move.phase == "done" and _is_settled(builder, move)


def _as_moving(ready: Condition, progress: str) -> Condition:
    if (ready.type, ready.status, ready.reason) != ("Ready", "True", "Running"):
        return ready
    return condition("Ready", True, "Moving", f"{ready.message}, and {progress}")


def _record_position(builder: DecisionBuilder) -> DecisionBuilder:
    """Record that the source has paused. The target then gets the whole timeout, however long the pause took."""
    move = builder.active_move
    if move is None or move.phase != "cutover" or move.position_stored or _step_state(builder, "pause") != "applied":
        return builder
    return move_record.restart_timeout(move_record.with_fields(builder, position_stored=True))


def _step_state(builder: DecisionBuilder, step: str) -> str:
    """Return the state of the effect for a handover step, or an empty string if it has not been issued."""
    record = builder.view.effects.get(f"{step}/{move_record.current_move(builder).number}")
    return "" if record is None else record.state


def _advance_phases(builder: DecisionBuilder) -> DecisionBuilder:
    """Advance through as many phases as possible, and issue the commands for the phase reached."""
    while True:
        move = move_record.current_move(builder)
        observed = _observe_move(builder, move)
        phase, reason = move_phases.next_phase(move.strategy, move.phase, observed)
        if phase == move.phase:
            return _issue_commands(_with_delay(builder, move), move, observed)
        if not move_phases.is_committed(move.strategy, move.phase) and phase != "aborted":
            builder, may_enter = _pass_gates(builder, phase)
            if not may_enter:
                return _issue_commands(builder, move, observed)
            if phase in ("stoppingSource", "done"):
                builder = _switch(builder, move)
        if phase in ("aborted", "lost"):
            builder = _fail(builder, phase, reason, observed)
        elif phase == "done" and move_phases.awaits_readiness(move.strategy, move.phase, observed):
            builder = move_record.end_unready(builder)
        else:
            builder = move_record.end(builder, phase, reason) if phase == "done" else move_record.enter(builder, phase)


def _pass_gates(builder: DecisionBuilder, phase: MovePhase) -> tuple[DecisionBuilder, bool]:
    """Return the builder and whether the move may enter the phase.

    A disruptive phase requires all co-located jobs to be ready. Leaving `preparing` also requires a disruption permit
    and a move slot.
    """
    move = move_record.current_move(builder)
    is_disruptive = phase in ("cutover", "stoppingSource")
    if is_disruptive:
        builder = move_record.with_fields(builder, ready=True)
        if not colocation.may_enter(builder, move, phase):
            return builder, False
    if move.phase == "preparing":
        return move_start.take_turn(builder)
    if not is_disruptive or builder.status.disruption is not None:
        return builder, True
    if move.phase == "cutover":  # its output is already paused
        return builder, True
    return move_start.acquire_permit(builder)  # the old instance was not ready at its turn, but may be now


def _with_delay(builder: DecisionBuilder, move: Move) -> DecisionBuilder:
    """Report why the start command has not reached the target node, such as a missing secret."""
    if move.phase not in ("preparing", "startingTarget"):
        return builder
    state = builder.states.get(move.target or "")
    delayed = isinstance(state, StartSent) and state.record.state == "pending"
    if move.phase == "startingTarget" and (wait := checks.find_target_wait(builder, move)) is not None:
        return move_record.with_fields(wait.builder, reason=wait.reason)
    machine = builder.view.node(move.target_node or "").machine
    if machine:
        return move_record.with_fields(builder, reason=f"is waiting for {move.target_node}: {machine} is starting")
    error = state.record.error if isinstance(state, StartSent) and delayed else None
    return move_record.with_fields(builder, reason=f"cannot start on {move.target_node} yet: {error}" if error else "")


def _fail(builder: DecisionBuilder, phase: MovePhase, reason: str, observed: MoveState) -> DecisionBuilder:
    """End a failed move. An update is not retried if the new instance or the handover itself failed."""
    move = move_record.current_move(builder)
    target = builder.states.get(move.target or "")
    refused = isinstance(target, StartRefused) and target.record.code != CANCELLED
    if isinstance(target, StartRefused) and not refused and observed.abort:  # the abort cancelled the command
        reason = observed.abort
    elif observed.target == "over":
        reason += _describe_target_failure(target)
    elif observed.late and not (observed.abort or observed.source_over):
        reason += move_record.describe_short_timeout(builder)
    if isinstance(target, StartRefused) and refused:
        builder = builder.adding(events=(refusal_event(target.record),))
    image = builder.view.image_of_new_instance(move.target_node or "", builder.now)
    rejected = next((record for record in _starts_of_target(builder, move) if record.state == "rejected"), None)
    if image and rejected is not None and not move.is_replacement:
        builder = changed(builder, status=with_refusal(builder.status, rejected, builder.now, image))
    crashed = isinstance(target, Exited) and RULES[LastExit.of(target.row).cause] is FAILURE
    if (refused or crashed) and not move.is_replacement:
        builder = launches.after_failed_move(builder, move.target_node)
    is_unpausable = bool(_handover_refusal(builder, move)) and not observed.source_over
    if move.is_replacement and phase == "aborted" and (refused or crashed or observed.late or is_unpausable):
        builder = builder.with_status(failed_replacement=FailedReplacement(fingerprint=move.fingerprint, reason=reason))
    if phase == "lost" and observed.left_behind:
        builder = builder.with_status(resuming=True)
    return move_record.end(builder, phase, reason)


def _starts_of_target(builder: DecisionBuilder, move: Move) -> list[EffectRecord]:
    target = None if move.target is None else instances.parse_id(move.target)
    keys = () if target is None else (target.start_key, target.prepare_key, target.begin_key)
    return [builder.view.effects[key] for key in keys if key in builder.view.effects]


def _describe_target_failure(target: InstanceState | None) -> str:
    match target:
        case StartRefused(record=record) if record.error:
            return f": {record.target} rejected the start: {record.error}"
        case Exited(row=row):
            return f": {messages.exit_and_cause(row)}"
        case _:
            return ""


def _observe_move(builder: DecisionBuilder, move: Move) -> MoveState:
    follows = colocation.have_left(builder, move) and not builder.job.deleting
    return MoveState(
        source_over=builder.life(move.source) in (None, *REPLACEABLE),
        target=_target_state(builder, move),
        paused=_step_state(builder, "pause") == "applied" and _step_state(builder, "apply") != "rejected",
        booting=_is_booting(builder, move),
        late=move_record.is_timed_out(move, builder.now) and not pause_delay.is_delaying(builder, move),
        abort=_handover_refusal(builder, move) or (None if follows else _abort_reason(builder, move)) or "",
        superseded=builder.outdated,
        left_behind=_describe_left_behind(builder, move) or "",
    )


def _describe_left_behind(builder: DecisionBuilder, move: Move) -> str | None:
    if move.target is None or instances.parse_id(move.target).begin_key in builder.view.effects:
        return None
    return undeclared_data.describe_left_behind(builder, move) if move.strategy == "stopThenStart" else None


def _is_booting(builder: DecisionBuilder, move: Move) -> bool:
    """Return True if the target node is still booting.

    A target chosen in this reconcile is not in `view.nodes` yet. It is in the fleet view, unless it is a new node.
    """
    name = move.target_node or ""
    node = builder.view.fleet.node(name)
    awaited = bool(builder.launches_node or builder.view.node(name).machine) or (node is not None and not node.booted)
    return awaited or are_planned(_target_devices(builder, move))


def _target_devices(builder: DecisionBuilder, move: Move) -> tuple[str, ...]:
    allocation = _find_target_allocation(builder, move)
    return () if allocation is None else tuple(booking.device for booking in allocation.devices)


def _find_target_allocation(builder: DecisionBuilder, move: Move) -> Allocation | None:
    for allocation in (*builder.view.allocations, *builder.reserved):
        if allocation.id == move.target:
            return allocation
    return None


def _abort_reason(builder: DecisionBuilder, move: Move) -> str | None:
    """Return why the job must stay on its node, or None.

    The disruption budget is checked again for a job with co-located jobs. Even an overlapping move may interrupt them,
    and their peers may have failed since the permit was acquired. A protection may have begun since then, too.
    """
    reason = move_record.abort_reason(builder) or colocation.colocation_blocker(builder, move.source_node)
    if not reason and shared_node.data_node(builder) == move.source_node:
        return f"its replica has stored data on {move.source_node}"
    reason = reason or _describe_left_behind(builder, move) or _target_capacity_problem(builder, move)
    is_grouped = bool(builder.job.spec.co_locate_with)
    may_be_protected = builder.status.protection or builder.view.budget.protected_users
    if reason or not (is_grouped or may_be_protected) or move.phase == "preparing":
        return reason
    verdict = permits.check(builder, move_start.request_of(builder))
    if isinstance(verdict, Wait) and (is_grouped or verdict.reason == PROTECTED):
        return explain(verdict, "move")
    return None


def _target_capacity_problem(builder: DecisionBuilder, move: Move) -> str | None:
    """Return why the target would be evicted as soon as it took over, or None."""
    allocation = _find_target_allocation(builder, move)
    if allocation is None:
        return None
    if allocation.must_vacate(builder.now):
        return f"its reservation on {allocation.node} has ended"
    if is_loan_due(builder.job.spec, allocation, builder.now):
        return f"a reservation needs the capacity that it borrowed on {allocation.node}"
    return None


def _target_state(builder: DecisionBuilder, move: Move) -> TargetState:
    if move.target is None:
        return "none"
    key = instances.parse_id(move.target)
    state = builder.states.get(move.target)
    life = builder.life(move.target)
    begin = builder.view.effects.get(key.begin_key)
    if state is None:
        allocated = any(allocation.id == move.target for allocation in builder.reserved)
        return "ordered" if allocated else "over"
    refused = begin is not None and begin.state == "rejected" and begin.code != CANCELLED
    if life in REPLACEABLE or refused:
        return "over"
    if life == "allocated" and move.is_finished:
        return "over"
    if not isinstance(state, Running):
        failed = builder.view.node(move.target_node or "").failed_machine
        return "over" if failed else "ordered"
    return _progress_of(builder, state.row)


def _progress_of(builder: DecisionBuilder, row: Instance) -> TargetState:
    if _step_state(builder, "apply") == "applied":
        return "applied"
    if row.handover is not None and row.state in ("running", "ready"):
        return "offers"
    match row.state:
        case "prepared":
            return "prepared"
        case "ready" if row.ready:
            return "ready"
        case "running" | "ready":
            return "runs"
        case _:
            return "ordered"


def _handover_refusal(builder: DecisionBuilder, move: Move) -> str | None:
    """Return the reason if an agent rejected the output handover, or None."""
    records = builder.view.effects
    for name in ("pause", "apply"):
        record = records.get(f"{name}/{move.number}")
        if record is not None and record.state == "rejected":
            return record.error or f"the {name} command was rejected"
    return None


def _issue_commands(builder: DecisionBuilder, move: Move, observed: MoveState) -> DecisionBuilder:
    records = builder.view.effects
    take_over = records.get(f"apply/{move.number}")
    commands = move_phases.commands_for(
        move.strategy,
        move.phase,
        observed,
        pause_ordered=f"pause/{move.number}" in records,
        apply_ordered=take_over is not None,
    )
    if "begin" in commands and checks.find_target_wait(builder, move) is not None:
        commands -= {"begin"}
    if "pause" in commands and f"pause/{move.number}" not in records:
        builder = pause_delay.schedule_pause(builder)
        if builder.now < (move_record.current_move(builder).pause_at or 0.0):
            commands -= {"pause"}
    if "stop target" in commands and take_over is not None and not (take_over.final or take_over.cancelled):
        # Cancel the takeover, or it could reach the target after its node reconnects and the source has resumed.
        builder = builder.adding(cancel=(take_over.key,))
    return builder.adding(
        effects=tuple(effect for effect in _effects(builder, move, commands) if effect.key not in records)
    )


def _effects(builder: DecisionBuilder, move: Move, commands: frozenset[move_phases.MoveCommand]) -> Iterator[Effect]:
    """Yield the effects for the move's commands. Stop commands are left to the later `stop_unwanted` step."""
    job = builder.job
    if move.target is not None and move.target_node is not None:
        target = instances.parse_id(move.target)
        devices = _target_devices(builder, move)
        if commands & {"prepare", "start"} and not are_planned(devices):
            status = with_new_run(job, builder.status) if move.is_replacement else job.status
            starter = kept_spec.effective(builder) if kept_spec.is_reload_held(builder) else builder
            start = build_start(starter, target, move.target_node, devices, status, move)
            yield start if "start" in commands else effects.prepare(start, target)
        if "begin" in commands:
            yield effects.begin(job, target, move.target_node)
        if "apply" in commands:
            position = builder.view.effects[f"pause/{move.number}"].external_ref or ""
            yield effects.hand_over(job, "apply", move.target, move.target_node, move.number, position)
    if "pause" in commands and move.target is not None:
        row = builder.view.instance(move.target)
        offer = "" if row is None or row.handover is None else row.handover
        yield effects.hand_over(job, "pause", move.source, move.source_node, move.number, offer)
    if "resume" in commands:
        yield effects.hand_over(job, "resume", move.source, move.source_node, move.number)


def _switch(builder: DecisionBuilder, move: Move) -> DecisionBuilder:
    """Make the target the desired instance."""
    assert move.target is not None
    builder = gate.end_instance(
        builder,
        move_record.committed_request(builder),
        successor=instances.parse_id(move.target),
    ).builder
    if move.is_replacement:
        started = updated(with_new_run(builder.job, builder.status), run_fingerprint=move.fingerprint)
        builder = changed(builder, status=started)
    else:
        builder = builder.transition(restart_fields.increment, "moved")
    return builder.transition(instance_fields.moved, _target_placement(builder, move))


def _target_placement(builder: DecisionBuilder, move: Move) -> Placement:
    allocation = _find_target_allocation(builder, move)
    assert allocation is not None  # without one, the target is over and the move is aborted
    node = builder.view.fleet.node(allocation.node)
    placement = placement_of(builder, allocation, None if node is None else node.tier, move.reservation)
    return placement._replace(instance_key=target_key(builder.job, move), gpu_index=move.gpu_index)


def _is_settled(builder: DecisionBuilder, move: Move) -> bool:
    """Return True if the move's migrations have recorded their outcomes, and no instance needs stopping or resuming."""
    names = {move.migration, *move.refused}
    if any(migration.name in names and not migration.status.is_finished for migration in builder.view.migrations):
        return False
    if _retained_until(builder) is not None:
        return False
    if move.phase == "done":
        target = _target_state(builder, move)
        return _is_over(builder, move.source) and target in ("ready", "offers", "applied", "over")
    if move.phase == "lost":
        return True
    resume = builder.view.effects.get(f"resume/{move.number}")
    resumed = f"pause/{move.number}" not in builder.view.effects or (resume is not None and resume.final)
    return resumed and (move.target is None or _is_over(builder, move.target))


def _retained_until(builder: DecisionBuilder) -> float | None:
    """Return until when a completed handover stays in the status, to tell the bundle why the job is not ready yet."""
    move = builder.status.move
    if move is None or move.phase != "done" or builder.wanted_life == "serving":
        return None
    ends_at = move_phases.handover_grace_ends_at(builder.status, builder.job.spec.failover_seconds)
    return next_after(builder.now, [ends_at])


def _is_over(builder: DecisionBuilder, instance: str) -> bool:
    return builder.life(instance) in (None, *RELEASABLE)


def _close(builder: DecisionBuilder) -> DecisionBuilder:
    return builder.with_status(move=None).adding(guards=(FreeSlot(builder.job.uid),))
