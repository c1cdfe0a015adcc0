"""The rollout settings and the rollout progress that bundles and node services share."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.model import Frozen, Instant, Int, Number

GUARDED_MIN_READY_SECONDS = 30.0
"""The default of `minReadySeconds` for a change that is undone if it fails."""

SuspensionReason = Literal["Busy", "Canary"]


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
    """`Busy`: a changed job is waiting for another job's permit. `Canary`: the rollout is waiting for
    `rmctl promote`."""
    since: Instant
    """When the wait began."""


class RolloutProgress(Frozen):
    """The progress of the latest change."""

    target: str = ""
    """A digest of the version that is being rolled out."""
    since: Instant | None = None
    """When the rollout began to wait for its current step. `update.readyTimeoutSeconds` counts from this time."""
    suspended: Suspension | None = None
    """Set while the rollout is paused for a canary or waiting for a permit."""
    suspended_seconds: Number = 0
    """The total duration of this rollout's earlier suspensions."""

    def seconds_suspended(self, now: float) -> float:
        """Including the current suspension."""
        return self.suspended_seconds + (0.0 if self.suspended is None else max(now - self.suspended.since, 0.0))
