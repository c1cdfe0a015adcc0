"""Describes the state of a spare pool: its nodes, conditions and events."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from rmctl.controllers.kinds.spare_pool.refill import Obstacle
from rmctl.controllers.kinds.spare_pool.spares import SpareSeen
from rmctl.controllers.messages import counted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.kinds.spare_pool import SpareNode, SparePool, SparePoolStatus
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import NewMachine

FLAPS = 3
"""So many times an hour a spare may be ended within an hour of its order before its spare pool is flapping."""


def nodes(
    spares: Sequence[SpareSeen], machines: Sequence[NewMachine], images: Collection[str], now: float
) -> tuple[SpareNode, ...]:
    """The spares by name, with those that are ordered now."""
    present = [
        SpareNode(name=one.node.name, ready=one.ready, warmth=one.warmth(images), last_activity=one.last_activity)
        for one in spares
    ]
    ordered = [SpareNode(name=machine.node, last_activity=now) for machine in machines]
    return tuple(sorted((*present, *ordered), key=lambda one: one.name))


def describe_counts(resource: SparePool, status: SparePoolStatus) -> str:
    parts = [f"{status.ready} of {counted(status.target, 'spare')}"]
    if status.prospective:
        parts.append(f"{status.prospective} on {'its' if status.prospective == 1 else 'their'} way")
    if resource.spec.warm_for and status.ready:
        parts.append(f"{status.warm} warm")
    return ", ".join(parts)


def conditions(resource: SparePool, status: SparePoolStatus, obstacle: Obstacle | None) -> Iterator[Condition]:
    ready, figures = status.ready, describe_counts(resource, status)
    words = f"has {figures}" + (f"; {obstacle.message}" if obstacle is not None else "")
    known = resource.status.conditions
    if ready >= status.target:
        yield condition("Ready", True, "AtTarget", words)
        if find(known, "Underflow") is not None:
            yield condition("Underflow", False, "AtTarget", figures)
    else:
        backs_off = obstacle is not None and not obstacle.stalled
        reason = "BackingOff" if backs_off else "Underflow" if obstacle is not None else "Provisioning"
        yield condition("Ready", False, reason, words)
        yield condition("Underflow", True, reason if obstacle is None else obstacle.reason, figures)
    if obstacle is not None and obstacle.stalled:
        yield condition("Stalled", True, obstacle.reason, obstacle.message)
    if len(status.replaced_at) >= FLAPS:
        times = f"{len(status.replaced_at)} times within an hour, spares were ended soon after their order"
        yield condition(
            "Flapping",
            True,
            "ReplacedTooOften",
            f"{times}: a targetCount of {status.suggested_target} would have kept them",
        )
    elif find(known, "Flapping") is not None:
        yield condition("Flapping", False, "Quiet", "spares are kept")


def deleting(awaited: Sequence[SpareSeen]) -> tuple[Condition, ...]:
    names = ", ".join(one.node.name for one in awaited)
    return (condition("Ready", False, "Deleting", f"waits for the end of {names}"),)


def events(resource: SparePool, found: int, failed: int, ended: Sequence[SpareSeen]) -> tuple[Event, ...]:
    """`found` are the spares before new ones are ordered. A shortage that has not changed is not reported again.

    `failed` are the orders that have failed since the last reconcile. The shortage they were to end was reported then.
    """
    target, known = resource.spec.target_count, resource.status
    told: list[Event] = []
    if found < target and (found + failed, target) != (known.effective, known.target):
        told.append(Event("SpareUnderflow", f"{found} of {counted(target, 'spare')}", "Warning"))
    told += [Event("SpareEnded", f"{one.node.name} is above the target of {target}") for one in ended]
    return tuple(told)
