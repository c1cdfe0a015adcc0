"""Reports an instance whose output a handover has paused, and what would release it."""

from __future__ import annotations

from typing import Final

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.life import REPLACEABLE
from rmctl.controllers.messages import node_lost_command
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import Move

REASON: Final = "OutputPaused"


def report(builder: DecisionBuilder, node: str) -> DecisionBuilder | None:
    """Report the running instance as not ready if its output may be paused. Return None otherwise.

    The job is `Stalled` if only an operator or the return of a node can end the pause.
    """
    move = builder.status.move
    if move is None or not _is_paused(builder, move):
        return None
    message = f"is running on {node}, but its output is paused until {_describe_release(builder, move)}"
    target = builder.view.node(move.target_node or "")
    is_held = target.lost or (not target.connected and builder.job.spec.on_disconnect == "hold")
    is_stuck = is_held and _awaits_target_exit(builder, move)
    ready = condition("Ready", False, REASON, message)
    return builder.report(ready, placed_on=node, stalled=(REASON, message) if is_stuck else None)


def _is_paused(builder: DecisionBuilder, move: Move) -> bool:
    """The source counts as paused from the commit that records the command, since its agent may act at any time."""
    pause, apply, resume = (builder.view.effects.get(f"{step}/{move.number}") for step in ("pause", "apply", "resume"))
    if builder.wanted == move.target:
        return move.position_stored and (apply is None or apply.state != "applied")
    if builder.wanted != move.source:
        return False
    if pause is None:
        return move.phase == "cutover"
    return pause.state != "rejected" and (resume is None or not resume.final)


def _awaits_target_exit(builder: DecisionBuilder, move: Move) -> bool:
    may_have_taken_over = f"apply/{move.number}" in builder.view.effects
    return move.phase == "aborted" and may_have_taken_over and builder.life(move.target) not in (None, *REPLACEABLE)


def _describe_release(builder: DecisionBuilder, move: Move) -> str:
    target = move.target_node or ""
    if not move.is_finished:
        return f"the new instance on {target} takes over"
    if not _awaits_target_exit(builder, move):
        return f"the agent on {move.source_node} resumes it"
    if builder.view.node(target).connected:
        return f"the new instance on {target} has stopped"
    times_out = "" if builder.job.spec.on_disconnect == "hold" else " or is declared lost"
    release = f"{target} returns{times_out}, because the new instance there may have taken over"
    if not builder.view.node(target).silent:
        return release
    return f"{release}. If that machine is down for good, run {node_lost_command(target)}"
