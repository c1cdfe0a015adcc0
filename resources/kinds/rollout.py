"""The rollout settings and the rollout progress that bundles and node services share."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import Field

from rmctl.resources.model import Frozen, Instant, Int, Number, Text

GUARDED_MIN_READY_SECONDS = 30.0
"""The default of `minReadySeconds` for a change that is undone if it fails."""

SuspensionReason = Literal["Busy", "MinReady", "Canary"]


class UpdatePolicy(Frozen):
    """How a change is rolled out."""

    max_unavailable: Annotated[Int, Field(ge=1, le=10_000)] = 1
    """The number of jobs per entry, or per node service, that updates, reloads and moves together may take out of
    service."""
    min_ready_seconds: Annotated[Number, Field(ge=0, le=86_400)] | None = None
    """How long a changed job must stay ready. The other jobs wait until the first batch has, and the rollout is
    complete once all have. Defaults to 0, or to 30 for a change that is undone if it fails."""
    canary: Annotated[Int, Field(ge=0, le=10_000)] = 0
    """Pause after changing this many jobs per entry, or per node service, until `rmctl promote`. 0 never pauses."""
    on_failure: Literal["halt", "undo"] = "halt"
    """What follows a failed rollout. `halt` leaves the remaining jobs unchanged; `undo` also restores the previous
    generation."""


class Suspension(Frozen):
    """A wait that is not the new version's fault, so that no timeout runs during it."""

    reason: SuspensionReason
    """`Busy`: a changed job is waiting for another job's permit. `MinReady`: all changed jobs are ready, and
    `minReadySeconds` is running. `Canary`: the rollout is waiting for `rmctl promote`."""
    since: Instant
    """When the wait began."""


class Halt(Frozen):
    """Why a rollout releases its version to no further job."""

    reason: Literal["Failed", "Stuck", "TimedOut"]
    """`Failed`: a changed job has crashed; the halt lasts until a new version or `rmctl promote`. `Stuck`: it cannot
    start, or is no longer restarted. `TimedOut`: it was not ready within `readyTimeoutSeconds`. The last two also end
    when the job recovers."""
    job: str
    """The name of the job."""
    message: str
    """What happened to the job."""


class GroupProgress(Frozen):
    """The rollout of one entry, or of a whole node service."""

    version: str
    """A digest of the version that its jobs are receiving."""
    unchanged: Int = 0
    """The number of jobs that already had this version. They count neither as canaries nor as the first batch."""
    proven: bool = False
    """Whether the first batch has been ready for `minReadySeconds`."""


class AwaitedJob(Frozen):
    """A job that is not ready with the new version, or has not been for `minReadySeconds`."""

    name: str
    """The name of the job."""
    since: Instant | None = None
    """When its `readyTimeoutSeconds` began. Unset while it is waiting for a permit or for its turn."""


class RolloutProgress(Frozen):
    """The progress of the latest change."""

    target: str = ""
    """A digest of the version that is being rolled out."""
    since: Instant | None = None
    """The earliest `since` of the awaited jobs."""
    suspended: Suspension | None = None
    """Set while the rollout is waiting for a permit, for `minReadySeconds` or for a promotion."""
    suspended_seconds: Number = 0
    """The total duration of this rollout's earlier suspensions."""
    halt: Halt | None = None
    """Set while the rollout is halted."""
    promoted: bool = False
    """Whether `rmctl promote` has lifted the canary pause."""
    groups: dict[Text, GroupProgress] = Field(default_factory=dict)
    """The entries that are being changed, by name. A node service has one, with its own name. Empty if no rollout is in
    progress."""
    awaited: tuple[AwaitedJob, ...] = ()
    """The jobs that the rollout is waiting for."""
    ignored: tuple[str, ...] = ()
    """The jobs that cannot delay or halt the rollout: those that `rmctl promote` has skipped, and those of a node
    service that are new or were already down."""
    excused: dict[Text, Instant] = Field(default_factory=dict)
    """By job, the time of a crash that does not count against the new version."""

    @classmethod
    def of(cls, progress: RolloutProgress, **own_fields: Any) -> Self:
        """An owner's rollout status: the shared fields of `progress`, and its own."""
        return cls(**{name: getattr(progress, name) for name in RolloutProgress.model_fields}, **own_fields)

    @property
    def is_active(self) -> bool:
        return bool(self.groups)

    @property
    def is_paused(self) -> bool:
        """Whether it is waiting for `rmctl promote` after a canary."""
        return self.suspended is not None and self.suspended.reason == "Canary" and not self.promoted

    def seconds_suspended(self, now: float) -> float:
        """Including the current suspension."""
        return self.suspended_seconds + (0.0 if self.suspended is None else max(now - self.suspended.since, 0.0))
