"""Drain: moves all jobs away from a node, then terminates its machine unless it is to be kept."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Literal

from pydantic import Field

from rmctl.resources.kinds.migration import JobName, Strategy
from rmctl.resources.model import Bool, BrokenRule, Count, Frozen, Instant, Text
from rmctl.resources.resource import Resource, Spec, Status

DRAIN_TIMEOUT_MS = 600_000
DrainPhase = Literal["migrating", "waiting", "terminating", "done", "partial", "failed"]
DRAIN_ENDS: frozenset[str] = frozenset({"done", "partial", "failed"})
DrainJobState = Literal["migrating", "migrated", "moved", "stuck", "terminated"]
ObstacleReason = Literal[
    "NoFit",
    "LastReady",
    "RunningToCompletion",
    "Pinned",
    "CoLocated",
    "NoSecret",
    "UpdateBlocked",
    "OutsideWindow",
    "NodeSilent",
]


DRAIN_LABEL = "rmctl/drain"
"""Label of the migrations that a drain has created, with its uid."""


class Cancel(Frozen):
    """A request to cancel a drain."""

    reason: Text = ""
    """Why the drain is cancelled."""


class DrainSpec(Spec):
    """A request to move all jobs off a node, and then to terminate its instance."""

    node: Annotated[Text, Field(min_length=1)]
    """The node to drain. Must equal `metadata.name`, so a node has at most one drain."""
    timeout_ms: Count = DRAIN_TIMEOUT_MS
    """The time allowed for the jobs to leave. Without `force`, the jobs that remain then keep running, and the drain
    ends as `partial`."""
    force: Bool = False
    """At the timeout, stop the remaining jobs and proceed as if the node were empty. Requires `reason`."""
    reason: Text = ""
    """Why the node is drained. Recorded in the audit log."""
    strategy: Strategy | None = None
    """Overrides the `migrationStrategy` of every job."""
    strategies: dict[JobName, Strategy] = Field(default_factory=dict)
    """Migration strategies for individual jobs, by BUNDLE/ROLE/JOB. They take precedence over `strategy`."""
    when_empty: Literal["terminate", "keep"] = "terminate"
    """Whether to terminate the instance once the node is empty. A machine that joined on its own is always kept."""
    cancel: Cancel | None = None
    """Cancels the drain. Set by `rmctl uncordon`."""

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:
        if document.get("force") is True and not str(document.get("reason") or "").strip():
            yield BrokenRule(
                "reason", "required with force: it is stored in the audit log", "reasonRequired", missing=True
            )


class DrainedJob(Frozen):
    """The progress of one job in a drain."""

    job_id: str
    """The job, as BUNDLE/ROLE/JOB."""
    project: str = "default"
    """The job's project."""
    status: DrainJobState
    """`migrating`: moving, or waiting for its turn. `migrated`: its migration has finished. `moved`: it left in another
    way, such as by completing. `stuck`: it cannot leave now. `terminated`: the drain stopped it."""
    migration_id: str | None = None
    """The name of the job's migration."""
    reason: str = ""
    """Details of the status, such as why the job is stuck."""
    would_fit: str | None = None
    """With `NoFit`, a change that would let the job move. `reason` includes it."""
    obstacle: ObstacleReason | None = None
    """What a stuck job is waiting for. `NoFit`: capacity elsewhere. `LastReady`: another job of its entry to become
    ready. `RunningToCompletion`: the end of a run. `Pinned`: its volumes or its `node` bind it. `CoLocated`: a job that
    must share its node. `NoSecret`: a secret key. `UpdateBlocked`: its own update. `OutsideWindow`: the pool's next
    window. `NodeSilent`: the node. Unset after a failed move."""


class StayingReservation(Frozen):
    """A reservation that holds capacity on the node."""

    name: str
    """The name of the reservation."""
    project: str
    """Its project."""
    reason: str
    """Why it remains on the node."""


class DrainCounts(Frozen):
    """Job totals of a drain."""

    total: int = 0
    """All jobs that the drain covers."""
    moved: int = 0
    """Jobs that have left the node, in any way."""
    stuck: int = 0
    """Jobs that cannot leave now."""


class DrainStatus(Status):
    """The observed state of a drain."""

    node_id: str = ""
    """The node that is being drained."""
    phase: DrainPhase = "migrating"
    """`migrating`: jobs are moving. `waiting`: the remaining jobs cannot leave now. `terminating`: the instance, or the
    last jobs of a forced drain, are being terminated. `done`: no job remains. `partial`: jobs remained at the timeout.
    `failed`: the provider refused to terminate the instance, or did not within 10 minutes."""
    started: Instant | None = None
    """When the drain started."""
    timeout_ms: int = DRAIN_TIMEOUT_MS
    """The timeout in effect."""
    ends_at: Instant | None = None
    """When the timeout expires."""
    force: bool = False
    """Whether the remaining jobs are stopped at the timeout."""
    jobs: tuple[DrainedJob, ...] = ()
    """The progress of each job."""
    reservations: tuple[StayingReservation, ...] = ()
    """The reservations that still hold capacity on the node, because they fit on no other. They keep the instance from
    being terminated."""
    reason: str = ""
    """`spec.reason` while the drain is in progress, and its result afterwards."""
    counts: DrainCounts = DrainCounts()
    """Job totals."""
    cancelled: bool = False
    """Whether the drain was cancelled."""
    terminating_since: Instant | None = None
    """When the phase `terminating` began."""

    @property
    def over(self) -> bool:
        return self.phase in DRAIN_ENDS or self.cancelled

    @property
    def force_helps(self) -> bool:
        """False if force would stop a job that cannot start again, on this node or any other."""
        return all(job.obstacle != "NoSecret" for job in self.jobs)


class Drain(Resource[DrainSpec, DrainStatus]):
    """A drain as it was read."""

    @property
    def runs(self) -> bool:
        """Whether it still has something to do. A drain that has ended runs again after a change of its spec."""
        if self.deleting or self.spec.cancel is not None:
            return False
        return not self.status.over or self.generation > self.status.observed_generation

    def ends_jobs(self, now: float) -> bool:
        """Whether its time is up and it is forced: the jobs that are left end, and are placed elsewhere."""
        status = self.status
        late = status.ends_at is not None and now >= status.ends_at
        return self.runs and status.phase == "terminating" and status.force and late
