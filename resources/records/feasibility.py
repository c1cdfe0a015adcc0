"""The response to `POST /plan?feasibility=true`, which says whether a job could ever run."""

from __future__ import annotations

from typing import Literal, TypedDict


class Impossibility(TypedDict):
    reason: Literal["NoFit", "ProjectLimit"]
    message: str
    lacks: list[str]
    """Resources, named as in a project's limits. A node may also lack the job's `driver` or `capabilities`, or be
    outside its `selection`."""


class Feasibility(TypedDict):
    job: str
    nodes: list[str]
    """The nodes that could host the job, or one member of its gang."""
    never: Impossibility | None
    """Why waiting would not help."""
