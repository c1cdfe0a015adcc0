"""Interruption: a notice that a machine will be taken away, or may be."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.kinds.drain import DrainPhase
from rmctl.resources.kinds.migration import JobName, Strategy
from rmctl.resources.model import Count, Frozen, Instant, Text, Timestamp
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource, Spec, Status

INTERRUPTION_FINALIZER = "rmctl/interruption"
INTERRUPTION_LABEL = "interruption"
"""Label of a node with an interruption in force; the value is its kind."""
LAPSE_SECONDS = 300
NoticeKind = Literal["spot-interruption", "rebalance"]


class InterruptionSpec(Spec):
    """An interruption has the name of its node."""

    node: Annotated[Text, Field(min_length=1)]
    kind: NoticeKind = "spot-interruption"
    deadline: Timestamp | None = None
    """When the machine is taken away."""
    noticed_at: Timestamp | None = None
    """When the provider gave the notice."""
    source: Literal["agent", "person", "api"] = "api"
    reason: Text = ""
    strategies: dict[JobName, Strategy] = Field(default_factory=dict)
    lapse_after_seconds: Count = LAPSE_SECONDS
    """After the deadline, or after the end of the drain if there is none, the node counts as usable again."""


class DrainSummary(Frozen):
    name: str
    uid: str = ""
    phase: DrainPhase


class HostedJob(Frozen):
    """A job by its name on the wire. `reclaims` is its `restarts.reclaimed` from when it was first seen."""

    name: str
    project: str
    reclaims: int = 0

    @property
    def ref(self) -> Ref:
        return Ref("job", self.name, self.project)


class InterruptionStatus(Status):
    """`outcome` is set once the interruption is over: the machine was taken away, was not, or a person ended it."""

    node_id: str = ""
    kind: NoticeKind = "spot-interruption"
    deadline: Instant | None = None
    noticed_at: Instant | None = None
    lapses_at: Instant | None = None
    drain: DrainSummary | None = None
    made_drain: bool = False
    """Whether the drain began for this interruption, and ends with it."""
    jobs: tuple[HostedJob, ...] = ()
    """Jobs that were on the node and have not left it yet."""
    lost_jobs: tuple[str, ...] = ()
    moved_jobs: tuple[str, ...] = ()
    outcome: Literal["nodeGone", "lapsed", "withdrawn"] | None = None


class Interruption(Resource[InterruptionSpec, InterruptionStatus]):
    """An interruption as it was read."""

    @property
    def in_force(self) -> bool:
        """Whether the machine may still be taken away. Until then the node takes no jobs, and losses do not count.

        One that was over is in force again after a change of its spec.
        """
        is_over = self.status.outcome is not None and self.generation <= self.status.observed_generation
        return not is_over and not self.deleting
