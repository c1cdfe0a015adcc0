"""The signal that tells a job to save its state before it is stopped."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rmctl.resources.kinds.job_fields.container import StopSignal
from rmctl.resources.model import Frozen, Number


class StopWarning(Frozen):
    """A signal that precedes SIGTERM in a planned stop."""

    signal: StopSignal
    """The signal for the job's main process, such as `USR1`."""
    seconds: Annotated[Number, Field(gt=0, le=65535)] = 60
    """How long before SIGTERM the signal is sent. Must be less than `timeLimitSeconds`."""
