"""The progress of an instance that may take any time to become ready."""

from __future__ import annotations

from typing import Literal

from rmctl.resources.model import Frozen, Instant

StartupState = Literal["starting", "unhealthy", "overdue"]


class Startup(Frozen):
    """How long a running instance has been failing its first readiness check."""

    instance_id: str
    """The instance."""
    since: Instant
    """When the server learned that it was running."""
    state: StartupState
    """`unhealthy` after `unhealthyAfterSeconds`, and `overdue` after `readiness.graceSeconds`."""
