"""Interruption: a notice that an instance will or may be reclaimed."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DrainPhase
from rmctl.resources.kinds.migration import JobName, Strategy
from rmctl.resources.model import Count, Frozen, Instant, Text, Timestamp
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource, Spec, Status

INTERRUPTION_FINALIZER = "rmctl/interruption"
INTERRUPTION_LABEL = "interruption"
"""The label on a node with an active interruption. Its value is the notice kind."""
LAPSE_SECONDS = 300
NoticeKind = Literal["spot-interruption", "rebalance"]


class InterruptionSpec(Spec):
    """A notice that a provider will or may reclaim a node's instance."""

    node: Annotated[Text, Field(min_length=1)]
    """The affected node. Must equal `metadata.name`, so a node has at most one interruption."""
    kind: NoticeKind = "spot-interruption"
    """`spot-interruption`: the instance will be reclaimed. `rebalance`: the instance is at elevated risk, and the
    pool's `interruption.rebalance` determines the response."""
    deadline: Timestamp | None = None
    """When the instance will be reclaimed. The drain ends 30 seconds earlier."""
    noticed_at: Timestamp | None = None
    """When the provider issued the notice."""
    source: Literal["agent", "person", "api"] = "api"
    """Who reported the notice: the node's agent, a person with `rmctl interrupt`, or another API client."""
    reason: Text = ""
    """A free-form note."""
    strategies: dict[JobName, Strategy] = Field(default_factory=dict)
    """Migration strategies for individual jobs, by BUNDLE/ROLE/JOB. They override the jobs' `migrationStrategy`."""
    lapse_after_seconds: Count = LAPSE_SECONDS
    """If the node still exists this long after the deadline, or after the drain ends if there is no deadline, the
    notice expires and the node accepts jobs again."""

    def event(self) -> Event:
        """Return the `NodeInterrupted` event, which is recorded once per notice."""
        verb = "will" if self.kind == "spot-interruption" else "may"
        when = "soon" if self.deadline is None else f"at {rfc3339(self.deadline)}"
        message = f"the provider {verb} reclaim the instance {when}" + (f": {self.reason}" if self.reason else "")
        return Event("NodeInterrupted", message, "Warning", {"kind": self.kind, "source": self.source})


class DrainSummary(Frozen):
    """The drain of an interrupted node."""

    name: str
    """The name of the drain."""
    uid: str = ""
    """The UID of the drain."""
    phase: DrainPhase
    """The phase of the drain."""


class HostedJob(Frozen):
    """A job on an interrupted node."""

    name: str
    """The job's resource name, as BUNDLE.ROLE.JOB."""
    project: str
    """The job's project."""
    reclaims: int = 0
    """The job's `restarts.reclaimed` when the interruption first observed it. A later increase means that the job was
    lost rather than moved."""

    @property
    def ref(self) -> Ref:
        return Ref("job", self.name, self.project)


class InterruptionStatus(Status):
    """The observed state of an interruption."""

    node_id: str = ""
    """The affected node."""
    kind: NoticeKind = "spot-interruption"
    """The type of notice."""
    deadline: Instant | None = None
    """When the instance will be reclaimed."""
    noticed_at: Instant | None = None
    """When the notice was issued."""
    lapses_at: Instant | None = None
    """When the notice expires if the node still exists."""
    drain: DrainSummary | None = None
    """The drain that moves the node's jobs."""
    made_drain: bool = False
    """Whether the interruption created the drain. If so, the drain ends with the interruption."""
    jobs: tuple[HostedJob, ...] = ()
    """The jobs that have not left the node yet."""
    lost_jobs: tuple[str, ...] = ()
    """The jobs that could not be moved in time."""
    moved_jobs: tuple[str, ...] = ()
    """The jobs that left the node in time."""
    outcome: Literal["nodeGone", "lapsed", "withdrawn"] | None = None
    """Set once the interruption is over. `nodeGone`: the instance was reclaimed. `lapsed`: the notice expired without a
    reclaim. `withdrawn`: an operator uncordoned the node."""


class Interruption(ManagedResource[InterruptionSpec, InterruptionStatus]):
    """An interruption resource."""

    @property
    def is_active(self) -> bool:
        """Whether the instance may still be reclaimed.

        While the interruption is active, the node accepts no jobs, and jobs lost with it do not count against their
        restart limit.

        A finished interruption becomes active again when its spec changes.
        """
        is_over = self.status.outcome is not None and self.generation <= self.status.observed_generation
        return not is_over and not self.deleting
