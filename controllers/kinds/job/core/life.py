"""Derives an instance's life state, which says whether its process exists and is serving, or that this is unknown."""

from __future__ import annotations

from typing import Literal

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
)

Life = Literal["allocated", "unsent", "starting", "serving", "faltering", "unheard", "presumedLost", "ending", "ended"]

ENDED: frozenset[Life] = frozenset({"ended", "presumedLost"})
"""The job recovers from these. That includes an instance on a lost node, although its process may be alive."""
RELEASABLE: frozenset[Life] = ENDED | {"allocated"}
"""No process and no start command is expected to use the instance's capacity."""
HEARD: frozenset[Life] = frozenset({"starting", "serving", "faltering", "ending"})
MAY_BE_RUNNING: frozenset[Life] = HEARD | {"unheard"}
"""A start has been attempted, and the instance does not count as ended."""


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
            return "presumedLost"
        case StartRefused() | Exited() | Missing():
            return "ended"


def _on_responsive_node(state: Running | StartSent | StartUnknown) -> Life:
    match state:
        case Running(row=row) if row.state == "stopping":
            return "ending"
        case Running(row=row) if row.state == "ready":
            return "serving" if row.ready else "faltering"
        case _:
            return "starting"
