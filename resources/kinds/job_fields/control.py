"""Requests to cancel, requeue or signal a job, or one task of an array."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from rmctl.resources.errors import InvalidField
from rmctl.resources.kinds.job_fields.container import StopSignal
from rmctl.resources.model import Frozen, Instant, Int


class Control(Frozen):
    """A request that the job's next reconcile carries out."""

    action: Literal["cancel", "requeue", "signal"]
    """`cancel` ends the work for good, `requeue` starts another attempt, and `signal` signals the main process."""
    task: Annotated[Int, Field(ge=0, lt=2**53)] | None = None
    """The index of the task to act on. If unset, the request applies to the whole job."""
    attempt: Annotated[Int, Field(ge=1)] | None = None
    """The attempt to act on. The request does nothing once another attempt has replaced it."""
    signal: StopSignal | None = None
    """The signal to send, such as `USR1`."""

    @model_validator(mode="after")
    def _rules(self) -> Self:
        if (self.action == "signal") != (self.signal is not None):
            raise InvalidField("signal", f"{'not allowed' if self.signal else 'required'} if action is {self.action}")
        return self


class CancelQueued(Frozen):
    """A request to cancel only what has not started. It is carried out immediately, and is never stored."""

    action: Literal["cancelQueued"]
    tasks: Annotated[tuple[Annotated[Int, Field(ge=0, lt=2**53)], ...], Field(max_length=10_000)] | None = None
    """The indexes of the tasks to cancel. If unset, the whole job is cancelled, unless any part of it is running."""


class Cancellation(Frozen):
    """The record of `rmctl cancel`. It outlasts changes to the job's spec."""

    at: Instant
    """When the job was cancelled."""
    by: str
    """The user who cancelled it."""
    restarted_at: Instant | None = None
    """The job's latest `rmctl restart` at that time. Only a later restart runs the job again."""
