"""Derives an instance's life state, which says whether its process exists and is serving, or that this is unknown."""

from __future__ import annotations

from typing import Literal

from rmctl.controllers.fleet.node_loss import fenced
from rmctl.controllers.kinds.job.core.instances import (
    Exited,
    InstanceState,
    Missing,
    NodeLost,
    NotStarted,
    Running,
    StartRefused,
    StartSent,
    StartUnknown,
    find_loss,
    start_of,
)
from rmctl.controllers.kinds.job.core.view import JobView, NodeState
from rmctl.resources.kinds.job import JobSpec

Life = Literal["allocated", "unsent", "starting", "serving", "faltering", "unheard", "presumedLost", "ending", "ended"]

REPLACEABLE: frozenset[Life] = frozenset({"ended", "presumedLost"})
"""Another instance may start without waiting for an exit. Only that ends one that is presumed lost."""
RELEASABLE: frozenset[Life] = REPLACEABLE | {"allocated"}
"""Once the instance is no longer desired, its capacity is released without waiting for an exit."""
HEARD: frozenset[Life] = frozenset({"starting", "serving", "faltering", "ending"})
MAY_BE_RUNNING: frozenset[Life] = HEARD | {"unheard"}
"""A start has been attempted, and the instance may not be replaced without a stop."""


def life_of(state: InstanceState, *, is_silent: bool) -> Life:
    """`is_silent` is True if the instance's node is not responding, so that its last report may be out of date."""
    match state:
        case NotStarted():
            return "allocated"
        case StartSent() if state.record.attempts == 0:
            return "unsent"
        case Running() | StartSent() | StartUnknown():
            return "unheard" if is_silent else _on_responsive_node(state)
        case NodeLost():
            return "presumedLost" if state.may_return else "ended"
        case StartRefused() | Exited() | Missing():
            return "ended"


def life_without_allocation(instance: str, node: NodeState, spec: JobSpec, view: JobView, now: float) -> Life:
    """Return the life state of an instance that has been given up, but whose exit has not been reported."""
    is_fenced = fenced(start_of(view, instance))
    if node.lost and is_fenced:
        return "ended"
    if (loss := find_loss(node, spec, now, is_fenced=is_fenced)) is not None:
        return life_of(loss, is_silent=True)
    return "ending" if node.connected else "unheard"


def _on_responsive_node(state: Running | StartSent | StartUnknown) -> Life:
    match state:
        case Running(row=row) if row.state == "stopping":
            return "ending"
        case Running(row=row) if row.state == "ready":
            return "serving" if row.ready else "faltering"
        case _:
            return "starting"
