"""The termination of a node's instance, which is requested until the instance is known to be gone."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.changes import RequestDrain
from rmctl.controllers.kinds.node.machine import Effects, is_ordered
from rmctl.controllers.machine_effects import last_termination, termination_number
from rmctl.controllers.machine_requests import ENDED_ANNOTATION, terminate_effect
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Node, Terminate
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import Effect

JOB_CHECK_SECONDS = 30.0
"""The last job to leave enqueues its node. This check covers a crash."""
RECLAIMED = "taken away by its provider"


def after_loss(
    node: Node, lost_at: float | None, claims: Sequence[Allocation], keep_seconds: float, now: float, *, reclaimed: bool
) -> Terminate | None:
    """A lost node may return, so its instance is kept for `keep_seconds`, unless its provider has reclaimed it."""
    reclaimed = reclaimed or ENDED_ANNOTATION in node.annotations
    if not is_ordered(node) or claims or lost_at is None or not (reclaimed or now >= lost_at + keep_seconds):
        return None
    return Terminate(issued_at=now, reason=RECLAIMED if reclaimed else f"lost for {format_duration(keep_seconds)}")


def after_deletion(node: Node, now: float) -> Terminate | None:
    return Terminate(issued_at=now, reason="deleted") if is_ordered(node) and node.deleting else None


def drains(node: Node, drain: Drain | None, claims: Sequence[Allocation], *, idle: bool) -> tuple[RequestDrain, ...]:
    """The drain that precedes the termination of an idle instance, or of a deleted node that still has jobs."""
    is_draining = drain is not None and drain.runs
    if is_ordered(node) and node.deleting and claims and not is_draining and node.status.terminate is None:
        return (RequestDrain(node.name, {"force": True, "reason": "the node is deleted"}),)
    return (RequestDrain(node.name, {"reason": "no jobs"}),) if idle else ()


def effects(node: Node, terminate: Terminate | None, provider_id: str | None, known: Effects) -> tuple[Effect, ...]:
    """The termination, once the instance's ID is known. A rejected one is followed by another."""
    last = last_termination(known.values())
    if not is_ordered(node) or terminate is None or provider_id is None:
        return ()
    if last is not None and last.state != "rejected":
        return ()
    number = 1 if last is None else termination_number(last) + 1
    return (terminate_effect(node.spec.provider, number, node.name, provider_id),)


def is_own_decision(node: Node, terminate: Terminate) -> bool:
    """False if the provider ended the instance, and the termination only cleans up."""
    return ENDED_ANNOTATION not in node.annotations and terminate.reason != RECLAIMED
