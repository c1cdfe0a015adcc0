"""The phases of a move, as a table: from what is known of both instances to the next phase and to the orders.

The point of no return is the phase `stoppingSource`. Before it the old instance, the source, serves on whatever
happens. After it the move goes forward. Three rules keep a job from running twice:

- An instance counts as over only if its agent said so, or if its node is lost and the job's rule gives it up.
- After a failed move nothing starts before both instances are over.
- A source that was paused is resumed only when the target is over.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from rmctl.resources.kinds.job import MovePhase
from rmctl.resources.kinds.migration import Strategy
from rmctl.resources.records.messages import NOT_READY

TargetState = Literal["none", "ordered", "prepared", "runs", "ready", "offers", "applied", "over"]
"""`offers`: it is ready to take over the output of the source. `applied`: it has taken it over."""
UP: dict[Strategy, TargetState] = {"stopThenStart": "prepared", "overlap": "ready", "handover": "applied"}
"""The state of the target in which the source may stop."""
_PROGRESS: tuple[TargetState, ...] = ("none", "ordered", "prepared", "runs", "ready", "offers", "applied")
Order = Literal["prepare", "begin", "start", "pause", "apply", "resume", "stop source", "stop target"]


class Seen(NamedTuple):
    """What the server knows of a move. `late`: the deadline of the phase has passed."""

    source_over: bool = False
    target: TargetState = "none"
    paused: bool = False
    """The source has stopped its output and said where."""
    booting: bool = False
    """The target's machine is still being launched."""
    late: bool = False
    abort: str = ""
    """Why the move is not wanted any more."""


def has_had_turn(phase: MovePhase) -> bool:
    """Whether the move has passed the point at which it takes its permit and its slot."""
    return phase not in ("pending", "placing", "preparing")


def is_past_return(strategy: str, phase: str) -> bool:
    """Whether the source was ordered to stop, so that the move cannot be aborted."""
    return phase == "stoppingSource" or (strategy == "stopThenStart" and phase == "startingTarget")


def next_phase(strategy: Strategy, phase: MovePhase, seen: Seen) -> tuple[MovePhase, str]:
    """The phase that follows now, and the reason if it ends the move. The same phase: nothing to do but to wait."""
    if phase in ("done", "aborted", "lost"):
        return phase, ""
    if phase == "stoppingSource":
        return _while_source_stops(strategy, seen)
    if is_past_return(strategy, phase):
        if _at_least(seen.target, "ready"):
            return "done", ""
        if seen.target == "over":
            return "lost", "the new instance ended before it was ready"
        if seen.late and _at_least(seen.target, "runs"):
            return "done", NOT_READY
        return ("lost", "the new instance did not start in time") if seen.late else (phase, "")
    return _before_return(strategy, phase, seen)


def _before_return(strategy: Strategy, phase: MovePhase, seen: Seen) -> tuple[MovePhase, str]:
    up = _at_least(seen.target, UP[strategy])
    if seen.source_over:
        if up and strategy != "stopThenStart":
            return "done", "the old instance ended first"
        return "aborted", "the old instance ended first"
    if seen.target == "over":
        return "aborted", "the new instance ended"
    if seen.abort and not (up and strategy == "handover"):  # the output would be repeated
        return "aborted", seen.abort
    if up:
        return "stoppingSource", ""
    if phase == "preparing" and strategy != "stopThenStart" and not seen.booting:
        return "startingTarget", ""
    if strategy == "handover":
        if phase == "startingTarget" and _at_least(seen.target, "runs"):
            return "awaitingTarget", ""
        if phase == "awaitingTarget" and _at_least(seen.target, "offers"):
            return "cutover", ""
    return ("aborted", f"{_WAITED_FOR[phase]} in time") if seen.late else (phase, "")


_WAITED_FOR: dict[MovePhase, str] = {
    "preparing": "the new instance was not prepared",
    "startingTarget": "the new instance was not ready",
    "awaitingTarget": "the new instance did not connect to its socket and offer to take over",
    "cutover": "the output was not handed over",
}


def _while_source_stops(strategy: Strategy, seen: Seen) -> tuple[MovePhase, str]:
    if not seen.source_over:
        forward = strategy != "stopThenStart" and seen.late and seen.target != "over"
        return (
            ("done", "the old instance has not ended yet, and is still being stopped")
            if forward
            else (
                "stoppingSource",
                "",
            )
        )
    if seen.target == "over":
        return "lost", "both instances ended"
    return ("startingTarget", "") if strategy == "stopThenStart" else ("done", "")


def orders(strategy: Strategy, phase: MovePhase, seen: Seen, *, pause_ordered: bool) -> frozenset[Order]:
    """The orders that stand in a phase. Each is carried out once, however often it is repeated."""
    match phase:
        case "preparing":
            return frozenset({"prepare"} if strategy == "stopThenStart" else ())
        case "startingTarget":
            return frozenset({"begin"} if strategy == "stopThenStart" else {"start"})
        case "cutover":
            return frozenset({"pause", "apply"} if seen.paused else {"pause"})
        case "stoppingSource" | "done":
            return frozenset({"stop source"})
        case "aborted":
            resume = pause_ordered and seen.target in ("over", "none")
            return frozenset({"stop target", "resume"} if resume else {"stop target"})
        case "lost":
            return frozenset({"stop source", "stop target"})
        case _:
            return frozenset()


def _at_least(state: TargetState, wanted: TargetState) -> bool:
    return state != "over" and _PROGRESS.index(state) >= _PROGRESS.index(wanted)
