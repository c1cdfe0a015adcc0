"""Restore drills, which prove a volume's backup by starting a job on it."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rmctl.resources.backups import BackupSchedule
from rmctl.resources.cron import Cron
from rmctl.resources.kinds.job_entry import Command, JobName
from rmctl.resources.model import Bool, Frozen, Instant, Number, Text


class DrillSchedule(BackupSchedule):
    """When restore drills run."""

    cron: Cron = "0 5 * * 0"
    """A cron expression with five fields: minute, hour, day of month, month and day of week."""


class Verify(Frozen):
    """A restore drill: the latest backup is restored into a temporary copy, and an isolated job is started on it."""

    command: Command
    """The program and its arguments, run in the job's container until it exits with 0. It should fail on empty data."""
    job: JobName | None = None
    """The name of the job to start, such as `db`. Required if several jobs mount the volume."""
    standalone: Bool = False
    """Run `sleep` in place of the job's own program, for a job that exits without its peers."""
    schedule: DrillSchedule = DrillSchedule()
    """When drills run."""
    timeout_seconds: Annotated[Number, Field(ge=1, le=86_400)] = 600
    """How long the command is retried after the job has started."""


class DrillProgress(Frozen):
    """The part of a `verify` operation that runs a job."""

    restored_at: Instant | None = None
    """When the temporary copy was filled."""
    awaits_inspection: Bool = False
    """Set for a copy without files, until the live data has been checked."""
    passed: Bool = False
    """Whether the command has succeeded."""
    output: str = ""
    """The last 4 KiB of the command's last output, or of the job's if it has exited. Secrets are masked."""


class Proof(Frozen):
    """A drill that has passed."""

    at: Instant
    """When the command succeeded."""
    backup: str
    """The ID of the backup."""
    restore_seconds: Number
    """How long it took to restore the files."""
    start_seconds: Number
    """How long it then took until the command succeeded."""


class DrillFailure(Frozen):
    """A failed drill of the latest backup."""

    at: Instant
    """When the drill failed."""
    error: str
    """Why it failed."""
    output: str = ""
    """The drill's output."""


class DrillMount(Frozen):
    """The temporary copy that the job of a restore drill mounts instead of its volumes."""

    volume: Text
    """The stored name of the volume."""
    copy_id: Text
    """The ID of the copy."""
    engine_name: Text
    """The name of the copy in the container engine."""
    values: dict[Text, Text] = Field(default_factory=dict)
    """The values of the references to the port and the addresses that the job lacks."""
