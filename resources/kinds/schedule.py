"""Schedule: reconciles resources at recurring times."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rmctl.resources.cron import Cron, TimeZone
from rmctl.resources.kinds.triggers import Wakes
from rmctl.resources.model import Instant
from rmctl.resources.resource import ManagedResource, Spec, Status


class ScheduleSpec(Spec):
    """Recurring times at which resources are reconciled."""

    cron: Cron
    """A cron expression with five fields: minute, hour, day of month, month and day of week. Times missed while no
    server was running fire once afterwards."""
    time_zone: TimeZone = "UTC"
    """The IANA time zone in which `cron` is evaluated."""
    wakes: Annotated[tuple[Wakes, ...], Field(min_length=1, max_length=100)]
    """The resources to reconcile, in the schedule's project."""


class ScheduleStatus(Status):
    """The observed state of a schedule."""

    next_run_at: Instant | None = None
    """When the schedule will next fire."""
    last_run_at: Instant | None = None
    """When the schedule last fired."""


class Schedule(ManagedResource[ScheduleSpec, ScheduleStatus]):
    """A schedule resource."""
