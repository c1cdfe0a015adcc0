"""Moves a job to another node, for a migration or for an update with `overlap`.

The job's own row records the move, and everything follows from it. `advance` is called at the start of each pass. It
goes through the phases of `move_rules` as far as the facts allow. Once the source is ordered to stop, the target is the
wanted instance of the job, and the rest of the pass treats it as such: it stops the other one, and reports this one.
"""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers import move_rules
from rmctl.controllers.disruption import Wait, explain
from rmctl.controllers.fleet.changes import FreeSlot
from rmctl.controllers.kinds.job import effects, group, instances, messages, move_start, move_steps, permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import (
    ENDED,
    Exited,
    InstanceState,
    NotStarted,
    Running,
    StartRefused,
    StartSent,
)
from rmctl.controllers.kinds.job.recovery import (
    FAILURE,
    RULES,
    rejection_event,
    with_new_run,
    with_refusal,
)
from rmctl.controllers.move_rules import Seen, TargetState
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.job import FailedReplacement, LastExit, Move, MovePhase
from rmctl.resources.model import updated
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import CANCELLED, Effect, EffectRecord
from rmctl.resources.records.machine import are_planned
from rmctl.resources.values import changed

TRY_AGAIN_SECONDS = 5.0
"""How often a move that has not had its turn checks for a target, and on the one that it has."""


def advance(builder: DecisionBuilder) -> DecisionBuilder:
    """Begin, continue or close the move of a job."""
    return group.wake_after_step(_advance(builder))


def _advance(builder: DecisionBuilder) -> DecisionBuilder:
    move = builder.status.move
    if move is not None and move.over and _is_settled(builder, move):
        builder = _close(builder)
        move = None
    if move is None:
        migration = next((one for one in builder.view.migrations if not one.status.over), None)
        if migration is None:
            return builder
        builder = move_start.take_up(builder, migration)
    if builder.move_under_way is not None:  # after that the next one may begin
        builder = move_start.refuse_others(builder)
    builder = move_start.give_up_unusable_target(builder)
    if move_steps.phase_of(builder) in ("pending", "placing"):
        builder = move_start.find_place(builder)
    if move_steps.phase_of(builder) in ("pending", "placing"):
        return builder
    return _go_on(builder)


def is_past_return(builder: DecisionBuilder) -> bool:
    """Whether the old instance was ordered to stop, and the move has not ended."""
    move = builder.move_under_way
    return move is not None and move_rules.is_past_return(move.strategy, move.phase)


def is_between(builder: DecisionBuilder) -> bool:
    """Whether the old instance stops or has ended, and the new one does not serve yet."""
    move = builder.move_under_way
    if move is None or not is_past_return(builder):
        return False
    return move.strategy == "stopThenStart" or _target_state(builder, move) == "over"


def report_gap(builder: DecisionBuilder) -> DecisionBuilder:
    """The state of a job between its two instances."""
    move = move_steps.current_move(builder)
    source = builder.states.get(move.source)
    if move.phase == "stoppingSource":
        words = f"stops on {move.source_node}, then starts on {move.target_node}"
        ready = condition("Ready", False, "Stopping", words)
        if builder.view.node(move.source_node).silent and not isinstance(source, ENDED):
            words = f"has to stop on {move.source_node}, which is silent, before it starts on {move.target_node}"
            ready = condition("Ready", None, "NodeSilent", words)
        return builder.with_status(phase="stopping").report(ready, placed_on=move.target_node)
    ready = condition("Ready", False, "Starting", f"starts on {move.target_node}, moved from {move.source_node}")
    return builder.with_status(phase="starting").report(ready, placed_on=move.target_node)


def killed_instances(builder: DecisionBuilder) -> frozenset[str]:
    """The old instance, if it has not ended within its grace."""
    move = builder.move_under_way
    late = move is not None and move.phase == "stoppingSource" and move_steps.is_late(move, builder.now)
    return frozenset({move.source}) if move is not None and late else frozenset()


def report(builder: DecisionBuilder) -> DecisionBuilder:
    """Add the move to the conditions, and reconcile again when its phase times out."""
    move = builder.status.move
    if move is None or move.over:  # no migration enqueues the job after an update's move, so that it is closed
        unclosed = move is not None and move.is_replacement
        return builder.requeue_at(builder.now + TRY_AGAIN_SECONDS) if unclosed else builder
    to = f" to {move.target_node}" if move.target_node else ""
    waits = f": {move.reason}" if move.reason else ""
    reason = "Interrupted" if move.source_node in builder.view.interrupted else "Migrating"
    by = "its update" if move.is_replacement else f"migration/{move.migration}"
    moving = condition("Moving", True, reason, f"moves{to}, phase {move.phase} of {by}{waits}")
    ending = f"the old instance on {move.source_node} stops" if is_past_return(builder) else f"moves{to}"
    conditions = [each if builder.outdated else _as_moving(each, ending) for each in builder.status.conditions]
    deadline = move.steps[-1].deadline
    return builder.with_status(conditions=(*conditions, moving)).requeue_at(
        None if move_rules.has_had_turn(move.phase) else builder.now + TRY_AGAIN_SECONDS,
        deadline if deadline is not None and deadline > builder.now else None,
    )


def _as_moving(ready: Condition, words: str) -> Condition:
    if (ready.type, ready.status, ready.reason) != ("Ready", "True", "Running"):
        return ready
    return condition("Ready", True, "Moving", f"{ready.message}, and {words}")


def _go_on(builder: DecisionBuilder) -> DecisionBuilder:
    """Go through the phases as far as possible, and order what the last one needs."""
    while True:
        move = move_steps.current_move(builder)
        seen = _seen(builder, move)
        phase, reason = move_rules.next_phase(move.strategy, move.phase, seen)
        if phase == move.phase:
            return _with_orders(_with_delay(builder, move), move, seen)
        if not move_rules.is_past_return(move.strategy, move.phase) and phase != "aborted":
            builder, may_enter = _pass_gates(builder, phase)
            if not may_enter:
                return _with_orders(builder, move, seen)
            if phase in ("stoppingSource", "done"):
                builder = _switch(builder, move)
        if phase in ("aborted", "lost"):
            builder = _fail(builder, phase, reason, seen)
        else:
            builder = move_steps.end(builder, phase, reason) if phase == "done" else move_steps.enter(builder, phase)


def _pass_gates(builder: DecisionBuilder, phase: MovePhase) -> tuple[DecisionBuilder, bool]:
    """Before it is interrupted, a job waits for the jobs that are co-located with it. It takes its turn last."""
    move = move_steps.current_move(builder)
    if phase in ("cutover", "stoppingSource"):
        builder = move_steps.with_fields(builder, ready=True)
        if not group.may_enter(builder, move, phase):
            return builder, False
    if move.phase == "preparing":
        return move_start.take_turn(builder)
    if phase == "stoppingSource" and builder.status.disruption is None:  # the old instance became ready meanwhile
        builder = permits.override(builder, move_start.request_of(builder).cause)
    return builder, True


def _with_delay(builder: DecisionBuilder, move: Move) -> DecisionBuilder:
    """Say why the target's node has not been sent its order yet, such as a missing secret."""
    if move.phase not in ("preparing", "startingTarget"):
        return builder
    state = builder.states.get(move.target or "")
    delayed = isinstance(state, StartSent) and state.record.state == "pending"
    machine = builder.view.node(move.target_node or "").machine
    if machine:
        return move_steps.with_fields(builder, reason=f"waits for {move.target_node}: {machine} is being started")
    error = state.record.error if isinstance(state, StartSent) and delayed else None
    return move_steps.with_fields(builder, reason=f"cannot start on {move.target_node} yet: {error}" if error else "")


def _fail(builder: DecisionBuilder, phase: MovePhase, reason: str, seen: Seen) -> DecisionBuilder:
    """End the move. An update is not tried again if its new instance has itself failed."""
    move = move_steps.current_move(builder)
    target = builder.states.get(move.target or "")
    refused = isinstance(target, StartRefused) and target.record.code != CANCELLED
    if isinstance(target, StartRefused) and not refused and seen.abort:  # the abort cancelled the command
        reason = seen.abort
    elif seen.target == "over":
        reason += _how_it_ended(target)
    if isinstance(target, StartRefused) and refused:
        builder = builder.adding(events=(rejection_event(target.record),))
    image = builder.view.image_of_new_instance(move.target_node or "", builder.now)
    rejected = next((record for record in _starts_of_target(builder, move) if record.state == "rejected"), None)
    if image and rejected is not None and not move.is_replacement:
        builder = changed(builder, status=with_refusal(builder.status, rejected, builder.now, image))
    crashed = isinstance(target, Exited) and RULES[LastExit.of(target.row).cause] is FAILURE
    if move.is_replacement and phase == "aborted" and (refused or crashed or seen.late):
        builder = builder.with_status(failed_replacement=FailedReplacement(fingerprint=move.fingerprint, reason=reason))
    return move_steps.end(builder, phase, reason)


def _starts_of_target(builder: DecisionBuilder, move: Move) -> list[EffectRecord]:
    target = None if move.target is None else instances.read(move.target)
    keys = () if target is None else (target.start_key, target.prepare_key, target.begin_key)
    return [builder.view.effects[key] for key in keys if key in builder.view.effects]


def _how_it_ended(target: InstanceState | None) -> str:
    match target:
        case StartRefused(record=record) if record.error:
            return f": {record.target} refused it: {record.error}"
        case Exited(row=row):
            return f": {messages.exit_and_cause(row)}"
        case _:
            return ""


def _seen(builder: DecisionBuilder, move: Move) -> Seen:
    source = builder.states.get(move.source)
    pause = builder.view.effects.get(f"pause/{move.number}")
    follows = group.have_left(builder, move) and not builder.job.deleting
    return Seen(
        source_over=source is None or isinstance(source, ENDED),
        target=_target_state(builder, move),
        paused=pause is not None and pause.state == "applied",
        booting=_is_booting(builder, move),
        late=move_steps.is_late(move, builder.now),
        abort=_refusal(builder, move) or ("" if follows else _why_not(builder, move)),
    )


def _is_booting(builder: DecisionBuilder, move: Move) -> bool:
    """A target that this reconcile has chosen is in the fleet view, unless it is new, but not yet in `view.nodes`."""
    name = move.target_node or ""
    node = builder.view.fleet.node(name)
    awaited = bool(builder.launches_node or builder.view.node(name).machine) or (node is not None and not node.booted)
    return awaited or are_planned(_target_devices(builder, move))


def _target_devices(builder: DecisionBuilder, move: Move) -> tuple[str, ...]:
    claims = (claim for claim in (*builder.view.allocations, *builder.reserved) if claim.id == move.target)
    return next((tuple(booking.device for booking in claim.devices) for claim in claims), ())


def _why_not(builder: DecisionBuilder, move: Move) -> str:
    """Why the job stays where it is.

    An overlapping move may still interrupt a co-located job, whose peers can have failed since the permit was taken.
    """
    reason = move_steps.why_unwanted(builder) or group.why_it_stays(builder, move.source_node)
    if reason or not builder.job.spec.co_locate_with or move.phase == "preparing":
        return reason
    answer = permits.ask(builder, move_start.request_of(builder))
    return explain(answer, "move") if isinstance(answer, Wait) else ""


def _target_state(builder: DecisionBuilder, move: Move) -> TargetState:
    if move.target is None:
        return "none"
    key = instances.read(move.target)
    state = builder.states.get(move.target)
    begin = builder.view.effects.get(key.begin_key)
    if state is None:
        claimed = any(claim.id == move.target for claim in builder.reserved)
        return "ordered" if claimed else "over"
    refused = begin is not None and begin.state == "rejected" and begin.code != CANCELLED
    if isinstance(state, ENDED) or refused:
        return "over"
    if isinstance(state, NotStarted) and move.over:
        return "over"
    if not isinstance(state, Running):
        failed = builder.view.node(move.target_node or "").failed_machine
        return "over" if failed else "ordered"
    return _progress_of(builder, move, state.row)


def _progress_of(builder: DecisionBuilder, move: Move, row: Instance) -> TargetState:
    apply = builder.view.effects.get(f"apply/{move.number}")
    if apply is not None and apply.state == "applied":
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


def _refusal(builder: DecisionBuilder, move: Move) -> str:
    """Why an agent refused to hand over the output."""
    known = builder.view.effects
    for name in ("pause", "apply"):
        record = known.get(f"{name}/{move.number}")
        if record is not None and record.state == "rejected":
            return record.error or f"the {name} was refused"
    return ""


def _with_orders(builder: DecisionBuilder, move: Move, seen: Seen) -> DecisionBuilder:
    known = builder.view.effects
    wanted = move_rules.orders(move.strategy, move.phase, seen, pause_ordered=f"pause/{move.number}" in known)
    take_over = known.get(f"apply/{move.number}")
    if "stop target" in wanted and take_over is not None and not (take_over.final or take_over.cancelled):
        # Otherwise it would reach a target whose node returns after the source has resumed its output.
        builder = builder.adding(cancel=(take_over.key,))
    return builder.adding(effects=tuple(one for one in _effects(builder, move, wanted) if one.key not in known))


def _effects(builder: DecisionBuilder, move: Move, wanted: frozenset[move_rules.Order]) -> Iterator[Effect]:
    """The effects of these orders. Stops are ordered by the rest of the pass: see `DecisionBuilder.kept_instances`."""
    job = builder.job
    if move.target is not None and move.target_node is not None:
        target = instances.read(move.target)
        devices = _target_devices(builder, move)
        if wanted & {"prepare", "start"} and not are_planned(devices):
            start = effects.start(
                job,
                target,
                move.target_node,
                devices,
                move.gpu_index,
                key=_target_key(builder, move),
                takes_over=move.strategy == "handover",
                status=with_new_run(job, builder.status) if move.is_replacement else None,
            )
            yield start if "start" in wanted else effects.prepare(start, target)
        if "begin" in wanted:
            yield effects.begin(job, target, move.target_node)
        if "apply" in wanted:
            position = builder.view.effects[f"pause/{move.number}"].external_ref or ""
            yield effects.hand_over(job, "apply", move.target, move.target_node, move.number, position)
    if "pause" in wanted and move.target is not None:
        row = builder.view.instance(move.target)
        offer = "" if row is None or row.handover is None else row.handover
        yield effects.hand_over(job, "pause", move.source, move.source_node, move.number, offer)
    if "resume" in wanted:
        yield effects.hand_over(job, "resume", move.source, move.source_node, move.number)


def _switch(builder: DecisionBuilder, move: Move) -> DecisionBuilder:
    """From now on the target is the wanted instance."""
    assert move.target is not None
    restarts = builder.status.restarts
    if move.is_replacement:
        started = updated(with_new_run(builder.job, builder.status), run_fingerprint=move.fingerprint)
        builder = changed(builder, status=started)
    else:
        builder = builder.with_status(restarts=restarts.model_copy(update={"moved": restarts.moved + 1}))
    return builder.with_status(
        attempt=instances.read(move.target).attempt,
        instance_id=move.target,
        instance_key=_target_key(builder, move),
        node=move.target_node,
        zone=None,
        address=None,
        pid=None,
        cpus=None,
        unpinned_reason=None,
        started_at=None,
        ready_at=None,
        gpu_index=move.gpu_index,
        reservation=move.reservation,
    )


def _target_key(builder: DecisionBuilder, move: Move) -> str:
    role = builder.job.spec.role
    return role if move.is_replacement else f"{role}@{move.migration}"


def _is_settled(builder: DecisionBuilder, move: Move) -> bool:
    """Whether every migration has copied its outcome, and nothing is left to stop or to resume."""
    named = {move.migration, *move.refused}
    if any(one.name in named and not one.status.over for one in builder.view.migrations):
        return False
    if move.phase == "done":
        target = _target_state(builder, move)
        return _is_over(builder, move.source) and target in ("ready", "offers", "applied", "over")
    if move.phase == "lost":
        return True
    resume = builder.view.effects.get(f"resume/{move.number}")
    resumed = f"pause/{move.number}" not in builder.view.effects or (resume is not None and resume.final)
    return resumed and (move.target is None or _is_over(builder, move.target))


def _is_over(builder: DecisionBuilder, instance: str) -> bool:
    return instance not in builder.states or isinstance(builder.states[instance], (*ENDED, NotStarted))


def _close(builder: DecisionBuilder) -> DecisionBuilder:
    return builder.with_status(move=None).adding(guards=(FreeSlot(builder.job.uid),))
