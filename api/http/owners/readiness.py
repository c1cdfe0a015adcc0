"""Derives an owner's Ready and Stalled conditions from its children."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.api.http.owners.children import Current, Edited, State, Undone
from rmctl.api.http.presenters.registry import present
from rmctl.controllers.definitions.server.decision import NOT_REPORTED
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources import conditions
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.custom import DefinedStatus
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import OWNER_REASONS, OwnerReason, is_borrowed
from rmctl.resources.records.event import Event
from rmctl.resources.status.health import health_of
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource


class Obstacle(NamedTuple):
    """Why a child, or a bundle that it is changing, keeps an owner from being ready."""

    reason: OwnerReason
    message: str
    cause: Ref | None = None
    stalled: bool = False

    def conditions(self) -> list[Condition]:
        ready = condition("Ready", False, self.reason, self.message).because_of(self.cause)
        return [ready, condition("Stalled", True, self.reason, self.message)] if self.stalled else [ready]


class ChildrenRule(NamedTuple):
    """Implements `ReadyRule`. It applies until a child's UID or generation changes."""

    reported: tuple[Condition, ...]
    """The owner's conditions, before its children were considered."""
    children: tuple[tuple[Ref, str, int, bool], ...]
    """Each child's ref, UID and generation, and whether it is essential."""
    secret_count: int

    @property
    def size(self) -> int:
        return len(self.reported) + len(self.children)

    def decide(self, tx: Tx, owner: AnyResource) -> Decision | None:
        essential = []
        for ref, uid, generation, is_essential in self.children:
            live = resources.find(tx, ref)
            if live is None or live.deleting or (live.uid, live.generation, live.owner) != (uid, generation, owner.uid):
                return None
            if is_essential:
                essential.append(live)
        decision = Decision(updated(owner.status, conditions=self.reported))
        if obstacles := list(filter(None, map(_find_unready, essential))):
            return with_obstacles(decision, obstacles)
        return without_obstacles(decision, len(essential) + self.secret_count, len(self.children) - len(essential))


def find_obstacle(state: State) -> Obstacle | None:
    match state:
        case Undone(live, declared, reason, is_in_progress):
            cause = f" ({reason})" if reason else ""
            verb = "is being" if is_in_progress else "was"
            change = f"{verb} rolled back from generation {declared.generation}{cause}"
            return overridden(f"{live.display_ref} {change}; to try again, change its manifest", live.ref)
        case Edited(live, by, contested) if contested:
            message = f"{by} also sets {', '.join(contested)} of {live.display_ref}, and is not reverted"
            return overridden(f"{message}; remove the field from the manifest, or delete {by}", live.ref)
        case Edited(live, by):
            change = f"was changed by {by}" if by else "was changed"
            message = f"{live.display_ref} {change}, which holds until it is reverted or its manifest changes"
            return overridden(f"{message}; see {quoted('history', live.ref)}", live.ref)
        case Current(live):
            return _find_unready(live)
        case _:
            raise AssertionError(f"a child is {type(state).__name__} after it was written")


def overridden(message: str, child: Ref | None = None) -> Obstacle:
    return Obstacle("ChildOverridden", message, child, stalled=True)


def refused(message: str) -> Obstacle:
    return Obstacle("ChildRefused", message, stalled=True)


def _find_unready(child: AnyResource) -> Obstacle | None:
    health = health_of(child)
    if health.is_stopped and isinstance(child, Bundle) and any(job.start_mode == "auto" for job in child.spec.jobs):
        return Obstacle("ChildNotReady", f"{child.ref} is stopped; run {quoted('start', child.ref)}", child.ref)
    if health.counts_as_ready and not health.stalled:
        return None
    stall = conditions.find(child.status.conditions, "Stalled")
    detail = stall.message if stall is not None and health.status == "True" else health.message
    state = "is being deleted" if child.deleting else "is not ready yet"
    colon = ":" if present(child, 0.0).has_subject() else ""
    message = f"{child.display_ref}{colon} {detail}" if detail else f"{child.display_ref} {state}"
    if health.nature in ("changing", "waiting"):
        return Obstacle("WaitingForChild", message, child.ref)
    return Obstacle("ChildNotReady", message, child.ref, health.stalled)


def with_obstacles(decision: Decision, obstacles: Sequence[Obstacle]) -> Decision:
    """Report the worst obstacle. A problem that the definition has reported itself takes precedence."""
    worst = max(obstacles, key=lambda obstacle: (obstacle.stalled, obstacle.reason == "ChildNotReady"))
    if (count := sum(obstacle.reason != "WaitingForBundle" for obstacle in obstacles)) > 1:
        worst = worst._replace(message=f"{count} children are not ready; {worst.message}")
    reported = {(each.type, each.status) for each in _status(decision).conditions if _is_reported(each)}
    return with_conditions(decision, [each for each in worst.conditions() if (each.type, each.status) not in reported])


def without_obstacles(decision: Decision, child_count: int | None, inessential: int) -> Decision:
    """Fill in Ready unless the definition has reported it. `child_count` is None without any `own` or `prune`."""
    ready = conditions.find(_status(decision).conditions, "Ready")
    if ready is None or _is_reported(ready):
        return decision
    if child_count is not None:
        message = "has no essential children" if inessential else "has no children"
        if child_count:
            message = f"{child_count} of {child_count} children ready"
        return with_conditions(decision, [condition("Ready", True, "ChildrenReady", message)])
    if ready.reason in OWNER_REASONS and not is_borrowed(ready.reason, ready.cause):  # nothing would keep it current
        return with_conditions(decision, [NOT_REPORTED])
    return decision


def with_conditions(decision: Decision, new: Sequence[Condition]) -> Decision:
    status = _status(decision)
    by_type = {each.type: each for each in (*status.conditions, *new)}
    return replace(decision, status=updated(status, conditions=tuple(by_type.values())))


def with_contests(decision: Decision, contests: Sequence[str]) -> Decision:
    """Report the other controllers that set the same counts, for as long as they do."""
    status = _status(decision)
    current = conditions.find(status.conditions, "Contested")
    if current is not None and _is_reported(current):
        return decision
    if not contests:
        if current is None or current.reason != "OtherController":
            return decision
        others = tuple(each for each in status.conditions if each is not current)
        return replace(decision, status=updated(status, conditions=others))
    if current is None or current.status != "True":
        decision = replace(decision, events=(*decision.events, Event("Contested", contests[0], "Warning")))
    return with_conditions(decision, [condition("Contested", True, "OtherController", contests[0])])


def _is_reported(merged: Condition) -> bool:
    """Return True if this reconcile returned the condition. Only stored conditions have a generation."""
    return not merged.observed_generation and merged.reason != NOT_REPORTED.reason


def _status(decision: Decision) -> DefinedStatus:
    assert isinstance(decision.status, DefinedStatus)
    return decision.status
