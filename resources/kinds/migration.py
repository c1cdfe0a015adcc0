"""Migration: a request to move one job to another node."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.job import MOVE_ENDS, MovePhase
from rmctl.resources.model import Bool, Frozen, Instant, Text
from rmctl.resources.names import job_key
from rmctl.resources.records.messages import NOT_READY
from rmctl.resources.resource import ManagedResource, Spec, Status

MIGRATION_FINALIZER = "rmctl/migration"
JOB_UID_LABEL = "rmctl/job-uid"
"""The label on a migration that holds its job's uid."""
Strategy = Literal["stopThenStart", "overlap", "handover"]


def _job(name: str) -> str:
    key = job_key(name)
    if key is None:
        raise ValueError("expected BUNDLE/ROLE/JOB, such as web/primary/app")
    return key.display_name


JobName = Annotated[Text, AfterValidator(_job)]
"""A job name in either form, normalized to BUNDLE/ROLE/JOB."""


class Abort(Frozen):
    """A request to abort a migration."""

    reason: Annotated[Text, Field(min_length=1)]
    """Why the migration is being aborted."""


class MigrationSpec(Spec):
    """A request to move one job to another node. Only `reason` and `abort` can be changed later."""

    job: JobName
    """The job to move, as BUNDLE/ROLE/JOB."""
    strategy: Strategy | None = None
    """Overrides the job's `migrationStrategy`."""
    target_node_id: Text | None = None
    """The node to move to. If unset, the scheduler chooses one."""
    override_reservation: Bool = False
    """Allow the job to move to an exclusive hot spare that is reserved for other templates."""
    force: Bool = False
    """Move the job even if it is its entry's last ready job, or evict it if it is running to completion. Requires
    `reason`."""
    reason: Text = ""
    """Why the job is being moved."""
    abort: Abort | None = None
    """Aborts the move. Rejected once the old instance has been asked to stop."""

    @model_validator(mode="after")
    def _force_has_a_reason(self) -> MigrationSpec:
        if self.force and not self.reason.strip():
            raise InvalidField("force", "requires a reason")
        return self


class PhaseTimes(Frozen):
    """The timing of one migration phase."""

    name: MovePhase
    """The name of the phase."""
    started_at: Instant
    """When the phase began."""
    ended_at: Instant | None = None
    """When the phase ended."""
    deadline: Instant | None = None
    """When the phase times out."""


class MigrationStatus(Status):
    """The observed state of a migration."""

    phase: MovePhase = "pending"
    """The current phase. `done`, `aborted` and `lost` are final."""
    strategy: Strategy | None = None
    """The migration strategy in use."""
    source_node: str | None = None
    """The node that the job is leaving."""
    source_key: str | None = None
    """The `instanceKey` of the old instance."""
    target_node: str | None = None
    """The node that the job is moving to."""
    target_key: str | None = None
    """The `instanceKey` of the new instance."""
    phases: tuple[PhaseTimes, ...] = ()
    """The phases so far, oldest first."""
    outcome: Literal["done", "aborted", "lost"] | None = None
    """Set once the migration is over. `done`: the job moved. `aborted`: the move was cancelled. `lost`: both instances
    are gone, and the job restarts from scratch."""
    reason: str = ""
    """Why the migration is waiting, was aborted, or was lost."""
    position_stored: bool = False
    """With `handover`, whether the old instance has paused and reported its position. It is then too late to abort."""
    source_ended: bool = False
    """Whether the old instance had ended when the move was aborted."""
    evicted: bool = False
    """Whether the job was evicted instead of moved, which is what `force` does to a run-to-completion job."""
    target_unready: bool | None = None
    """True if the move ended as `done` before the new instance was ready."""

    @model_validator(mode="after")
    def _convert_legacy_reason(self) -> Self:
        """Earlier releases stored only the text."""
        if self.reason == NOT_READY and self.phase == "done":
            vars(self)["target_unready"] = True
        return self

    @property
    def is_finished(self) -> bool:
        return self.phase in MOVE_ENDS


class Migration(ManagedResource[MigrationSpec, MigrationStatus]):
    """A migration resource."""
