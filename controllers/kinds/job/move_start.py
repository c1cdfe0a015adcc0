"""The beginning of a move: its target, and then its turn."""

from __future__ import annotations

from rmctl.controllers.disruption import Request, Urgency, Wait, co_located, explain
from rmctl.controllers.expansion import run_fingerprint
from rmctl.controllers.kinds.job import ends, machine_order, move_group, move_steps, move_target, permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder, is_drained
from rmctl.controllers.kinds.job.instances import ENDED, Running
from rmctl.controllers.kinds.job.move_target import MoveTarget
from rmctl.controllers.messages import counted
from rmctl.controllers.runtime.decision import TakeSlot
from rmctl.resources.kinds.drain import DRAIN_LABEL
from rmctl.resources.kinds.job import Move
from rmctl.resources.kinds.job_references import shown_peers
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.names import Ref
from rmctl.resources.records.move_slot import MoveSlot


def take_up(builder: DecisionBuilder, migration: Migration) -> DecisionBuilder:
    number = builder.status.moves_made + 1
    strategy = migration.spec.strategy or builder.job.spec.migration_strategy
    move = Move(
        migration=migration.name, number=number, strategy=strategy, steps=(move_steps.step_now(builder, "pending"),)
    )
    return builder.with_status(move=move, moves_made=number, migration=migration.name)


def begin_replacement(builder: DecisionBuilder) -> DecisionBuilder | None:
    """Move the job to an instance with its new spec. None if no other node fits."""
    claim, status = builder.wanted_claim, builder.status
    assert claim is not None
    if builder.facts.conflicts:
        return builder.deferring("update", "Replacing", "another job took the capacity").requeue_at(builder.now)
    target = move_target.find(builder, None, claim.node)
    if isinstance(target, str):
        return None
    move = Move(
        migration="",
        number=status.moves_made + 1,
        strategy="overlap",
        steps=(move_steps.step_now(builder, "placing"),),
        source=claim.instance,
        source_node=claim.node,
        fingerprint=run_fingerprint(builder.job.spec),
    )
    peers = shown_peers(builder.job.spec.peers) | status.peers  # a later change of a new reference must be noticed
    return _prepare(builder.with_status(move=move, moves_made=move.number, peers=peers), target)


def refuse_others(builder: DecisionBuilder) -> DecisionBuilder:
    """One move at a time: migrations that came meanwhile are refused, and read that from the job."""
    move = move_steps.current_move(builder)
    others = tuple(m.name for m in builder.view.migrations if m.name != move.migration and not m.status.over)
    added = tuple(name for name in others if name not in move.refused)
    if not added or move.is_replacement:
        return builder
    refs = tuple(Ref("migration", name, builder.job.project) for name in added)
    return move_steps.with_fields(builder, refused=(*move.refused, *added)).adding(wake=refs)


def find_place(builder: DecisionBuilder) -> DecisionBuilder:
    """Claim a target, unless the job could not use it for an unknown time."""
    move, migration = move_steps.current_move(builder), move_steps.migration_of(builder)
    unwanted = move_steps.why_unwanted(builder)
    if unwanted:
        return move_steps.end(builder, "aborted", unwanted)
    state = builder.wanted_state
    if state is None or isinstance(state, ENDED):
        return move_steps.end(builder, "aborted", "it does not run, and is placed elsewhere by itself")
    if not isinstance(state, Running) or state.row.state not in ("running", "ready"):
        return move_steps.with_fields(builder, reason="waits until it has started")
    builder = move_steps.with_fields(builder, source=builder.wanted, source_node=state.row.node)
    answer = permits.ask(builder, request_of(builder))
    if isinstance(answer, Wait) and _may_last(answer):
        return _wait_without_target(builder, answer)
    if move.phase == "pending":
        builder = move_steps.enter(move_steps.with_fields(builder, reason=""), "placing")
    target = move_target.find(builder, migration, state.row.node)
    if not isinstance(target, str):
        return _prepare(builder, target)
    if move_steps.is_late(move_steps.current_move(builder), builder.now):
        return move_steps.end(builder, "aborted", f"no place: {target}")
    return move_steps.with_fields(builder, reason=f"waits for a place: {target}")


def _may_last(answer: Wait) -> bool:
    """Whether the move should hold no target meanwhile: the job that it is waiting for may need that capacity."""
    return answer.reason != "Busy" or answer.job.status.phase == "pending"


def _wait_without_target(builder: DecisionBuilder, answer: Wait) -> DecisionBuilder:
    move, migration, reason = (
        move_steps.current_move(builder),
        move_steps.migration_of(builder),
        explain(answer, "move"),
    )
    if answer.reason == "RunningToCompletion" and answer.job.uid == builder.job.uid:
        if migration is None or not migration.spec.force or DRAIN_LABEL in migration.labels:
            return move_steps.end(builder, "aborted", reason)
        builder = move_steps.end(builder, "aborted", "it was running to completion, and is evicted instead")
        evicted = permits.override(builder, "eviction")
        evicted = ends.end_instance(evicted, move.source_node, "evicted", f"evicted by {migration.ref}")
        return evicted.with_status(excluded_node=move.source_node, excluded_reason=move_target.LEAVES)
    coming = any(not sibling.serves for sibling in builder.view.siblings if sibling.ref == answer.job.ref)
    if answer.reason == "LastReady" and not coming and move_steps.has_waited_for_place(builder):
        return move_steps.end(builder, "aborted", reason)
    builder = builder if move.phase == "pending" else move_steps.start_over(builder)
    return move_steps.with_fields(permits.wait(builder, "move", answer), reason=f"is waiting: {reason}")


def _prepare(builder: DecisionBuilder, target: MoveTarget) -> DecisionBuilder:
    builder = builder.adding(claims=(target.claim,), events=(target.event,))
    if target.machine is not None:
        builder = machine_order.ordering(builder, target.machine)
    placed = move_steps.with_fields(
        builder.with_status(issued=target.instance.attempt),
        target=str(target.instance),
        target_node=target.node,
        gpu_index=target.gpu_index,
        reservation=target.reservation,
        reason="",
    )
    return move_steps.enter(placed, "preparing")


def should_give_up_target(builder: DecisionBuilder) -> bool:
    """Whether a move that has not had its turn should release its target and start over."""
    move = move_steps.current_move(builder)
    if move.phase != "preparing" or move.is_replacement or move_group.have_left(builder, move):
        return False
    answer = permits.ask(builder, request_of(builder))
    return is_drained(builder, move.target_node or "") or (isinstance(answer, Wait) and _may_last(answer))


def take_turn(builder: DecisionBuilder) -> tuple[DecisionBuilder, bool]:
    """Take the permit and the pool's `maxMoving` slot together, or neither. An update needs no slot."""
    move, request = move_steps.current_move(builder), request_of(builder)
    answer = permits.ask(builder, request)
    if isinstance(answer, Wait):
        waiting = permits.wait(builder, request.cause, answer)
        return move_steps.with_fields(waiting, reason=f"is waiting: {explain(answer, request.cause)}"), False
    if not move.is_replacement:
        slot, limit = _slot(builder), move_steps.disruption_of(builder).max_moving
        others = [other for other in builder.view.slots if other.uid != slot.uid]
        moving = sum(other.taken and not other.exempt and other.pool == slot.pool for other in others)
        if moving >= limit and not slot.exempt:
            jobs = f"{counted(moving, 'job')} of pool {slot.pool} {'is' if moving == 1 else 'are'} moving"
            queued = builder if len(others) < len(builder.view.slots) else builder.guarded(TakeSlot(slot))
            reason = f"waits for its turn: {jobs}, at most {limit} may at once"
            return move_steps.with_fields(queued, reason=reason), False
        builder = builder.guarded(TakeSlot(slot, limit))
    return move_steps.with_fields(permits.take(builder, request.cause, answer), reason=""), True


def request_of(builder: DecisionBuilder) -> Request:
    """Once a co-located job has left, this one follows: the answer to that job covered them all."""
    move, migration = move_steps.current_move(builder), move_steps.migration_of(builder)
    if move.is_replacement:
        return Request("update", overlap=True)
    if move_group.have_left(builder, move):
        return Request("move", Urgency.OVERRIDE)
    forced = move.source_node in builder.view.urgent or (migration is not None and migration.spec.force)
    mates = co_located(builder.job, builder.view.sibling_jobs)
    strategies = {move.strategy}
    strategies |= {mate.status.move.strategy if mate.status.move else mate.spec.migration_strategy for mate in mates}
    return Request("move", Urgency.FORCED if forced else Urgency.NORMAL, overlap="stopThenStart" not in strategies)


def _slot(builder: DecisionBuilder) -> MoveSlot:
    """Co-located jobs share one slot."""
    job, spec = builder.job, builder.job.spec
    mates = {mate.ref for mate in move_group.peers(builder)}
    grouped = any(slot.taken and slot.job in mates for slot in builder.view.slots)
    exempt = grouped or move_steps.current_move(builder).source_node in builder.view.urgent
    exempt = exempt or move_group.have_left(builder, move_steps.current_move(builder))
    return MoveSlot(job.uid, job.ref, spec.bundle, spec.role, spec.pool, exempt)
