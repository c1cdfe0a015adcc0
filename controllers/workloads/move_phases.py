"""The state machine for moves, which maps the state of both instances to the next phase and the agent commands.

The `stoppingSource` phase is the point of no return. Before it, the old instance (the source) keeps serving whatever
happens. After it, the move can only go forward. So does a handover once the source's position is stored, unless its
target fails or times out. Three rules prevent a job from running twice:

- An instance counts as ended only if its agent reports that, or if its node is lost and `onDisconnect` allows it.
- After a failed move, nothing starts until both instances have ended.
- Once the target has been told to take over, a paused source is resumed only after the target has ended.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from rmctl.resources.kinds.job import JobStatus, Move, MovePhase
from rmctl.resources.kinds.migration import MigrationStatus, Strategy
from rmctl.resources.records.messages import NOT_READY

TargetState = Literal["none", "ordered", "prepared", "runs", "ready", "offers", "applied", "over"]
"""`offers`: the target is ready to take over the source's output. `applied`: it has taken over."""
REQUIRED_TARGET_STATE: dict[Strategy, TargetState] = {
    "stopThenStart": "prepared",
    "overlap": "ready",
    "handover": "applied",
}
"""The state that the target must reach before the source may stop."""
_PROGRESS: tuple[TargetState, ...] = ("none", "ordered", "prepared", "runs", "ready", "offers", "applied")
MoveCommand = Literal["prepare", "begin", "start", "pause", "apply", "resume", "stop source", "stop target"]
MIN_HANDOVER_GRACE_SECONDS = 5.0
"""Allows for the old instance's next checkpoint and the new one's next probe."""


class MoveState(NamedTuple):
    """The observed state of a move. `late` is True if the current phase has passed its deadline."""

    source_over: bool = False
    target: TargetState = "none"
    paused: bool = False
    """True if the source has paused its output and reported its position, and the target has not rejected it."""
    booting: bool = False
    """True if the target's cloud instance is still being launched."""
    late: bool = False
    abort: str = ""
    """The reason why the move should be aborted, if any."""
    superseded: bool = False
    """True if the job has a new spec, which must not wait for the target to become ready with the old one."""
    left_behind: str = ""
    """Why the target must not begin: the source has turned out to have data on its node."""


def has_had_turn(phase: MovePhase) -> bool:
    """Return True if the move is past the phases in which it acquires a disruption permit and a slot."""
    return phase not in ("pending", "placing", "preparing")


def is_committed(strategy: str, phase: str) -> bool:
    """Return True if the source has been sent a stop command, after which the move cannot be aborted."""
    return phase == "stoppingSource" or (strategy == "stopThenStart" and phase == "startingTarget")


def is_irreversible(move: Move | MigrationStatus) -> bool:
    """Return True if it is too late to request an abort of an unfinished move."""
    return move.position_stored or is_committed(move.strategy or "", move.phase)


def handover_grace_ends_at(status: JobStatus, failover_seconds: float | None) -> float | None:
    """Return the time until which a handover may leave its job unready without causing a switch of replicas."""
    if status.cutover_at is None:
        return None
    return status.cutover_at + max(MIN_HANDOVER_GRACE_SECONDS, failover_seconds or 0.0)


def next_phase(strategy: Strategy, phase: MovePhase, state: MoveState) -> tuple[MovePhase, str]:
    """Return the next phase, with a reason if it ends the move. An unchanged phase means that the move must wait."""
    if phase in ("done", "aborted", "lost"):
        return phase, ""
    if state.left_behind and state.source_over and is_committed(strategy, phase):
        return "lost", state.left_behind
    if phase == "stoppingSource":
        return _while_source_stops(strategy, state)
    if is_committed(strategy, phase):
        if _at_least(state.target, "ready"):
            return "done", ""
        if state.target == "over":
            return "lost", "the new instance ended before it was ready"
        if (state.late or state.superseded) and _at_least(state.target, "runs"):
            return "done", NOT_READY
        return ("lost", "the new instance did not start in time") if state.late else (phase, "")
    return _before_commit(strategy, phase, state)


def awaits_readiness(strategy: Strategy, phase: MovePhase, state: MoveState) -> bool:
    """Return True if the source has been stopped first, and the target is not ready yet."""
    return strategy == "stopThenStart" and phase == "startingTarget" and not _at_least(state.target, "ready")


def _before_commit(strategy: Strategy, phase: MovePhase, state: MoveState) -> tuple[MovePhase, str]:
    target_ready = _at_least(state.target, REQUIRED_TARGET_STATE[strategy])
    if state.source_over:
        if target_ready and strategy != "stopThenStart":
            return "done", "the old instance ended first"
        if state.paused and state.target != "over":
            return "stoppingSource", ""
        return "aborted", "the old instance ended first"
    if state.target == "over":
        return "aborted", "the new instance ended"
    if state.abort and not state.paused:  # the target may have taken over, so aborting could duplicate output
        return "aborted", state.abort
    if target_ready:
        return "stoppingSource", ""
    if phase == "preparing" and strategy != "stopThenStart" and not state.booting:
        return "startingTarget", ""
    if strategy == "handover":
        if phase == "startingTarget" and _at_least(state.target, "runs"):
            return "awaitingTarget", ""
        if phase == "awaitingTarget" and _at_least(state.target, "offers"):
            return "cutover", ""
    return ("aborted", f"{_WAITED_FOR[phase]} in time") if state.late else (phase, "")


_WAITED_FOR: dict[MovePhase, str] = {
    "preparing": "the new instance was not prepared",
    "startingTarget": "the new instance was not ready",
    "awaitingTarget": "the new instance did not connect to its socket and offer to take over",
    "cutover": "the output was not handed over",
}


def _while_source_stops(strategy: Strategy, state: MoveState) -> tuple[MovePhase, str]:
    if not state.source_over:
        forward = strategy != "stopThenStart" and state.late and state.target != "over"
        return (
            ("done", "the old instance has not exited yet and is still being stopped")
            if forward
            else (
                "stoppingSource",
                "",
            )
        )
    if state.target == "over":
        return "lost", "both instances ended"
    if strategy == "handover" and state.target != "applied":
        return ("lost", "the new instance did not take over in time") if state.late else ("stoppingSource", "")
    return ("startingTarget", "") if strategy == "stopThenStart" else ("done", "")


def commands_for(
    strategy: Strategy, phase: MovePhase, state: MoveState, *, pause_ordered: bool, apply_ordered: bool
) -> frozenset[MoveCommand]:
    """Return the commands that apply in a phase. Each is executed only once, even if it is issued repeatedly."""
    match phase:
        case "preparing":
            return frozenset({"prepare"} if strategy == "stopThenStart" else ())
        case "startingTarget":
            return frozenset({"begin"} if strategy == "stopThenStart" else {"start"})
        case "cutover":
            return frozenset({"pause", "apply"} if state.paused else {"pause"})
        case "stoppingSource" if state.paused:
            return frozenset({"stop source", "apply"})
        case "stoppingSource" | "done":
            return frozenset({"stop source"})
        case "aborted":
            resume = pause_ordered and (not apply_ordered or state.target in ("over", "none"))
            return frozenset({"stop target", "resume"} if resume else {"stop target"})
        case "lost":
            return frozenset({"stop source", "stop target"})
        case _:
            return frozenset()


def _at_least(state: TargetState, required: TargetState) -> bool:
    return state != "over" and _PROGRESS.index(state) >= _PROGRESS.index(required)
