"""Failover: which of a bundle's two replicas serves, and when that changes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.model import Bool, Frozen, Instant, Int, Number, Text

Role = Literal["primary", "backup"]
SwitchReason = Literal["Initial", "Exited", "NotReady", "Overdue", "Planned", "Requested", "Removed"]


def other_role(role: str) -> Role:
    return "backup" if role == "primary" else "primary"


class Failover(Frozen):
    """When the standby replica takes over."""

    enabled: Bool = True
    """Set to false to turn off the default failover of a bundle with a route or an address."""
    after_seconds: Annotated[Number, Field(ge=1, le=3600)] = 2
    """How long a node of the active replica may go unheard."""


class SwitchRequest(Frozen):
    """A `rmctl switch` that the bundle has not acted on yet."""

    role: Role
    """The replica that should become active."""
    force: bool = False
    """Whether to switch even if that replica is not ready."""
    by: str = ""
    """The user who asked."""


class Active(Frozen):
    """The replica that serves. Routes, addresses and references from other bundles all follow it."""

    role: Role = "primary"
    """The active replica. The other one is the standby."""
    term: Int = 1
    """Increases with every switch."""
    since: Instant
    """When the replica became active."""
    reason: SwitchReason = "Initial"
    """Why it became active. `Exited`, `NotReady`, `Overdue`: a job of the other replica ended, failed its probe, or
    was on a node that went unheard. `Planned`: an update or a move had to stop such a job. `Requested`: by
    `rmctl switch`. `Removed`: the bundle no longer has a backup."""
    message: str = ""
    """A human-readable version of `reason`."""
    proven: tuple[Text, ...] = ()
    """The entries that have been ready in this replica. Any other entry is given a minute to start."""
    unfit_since: Instant | None = None
    """Since when the replica has been unable to serve."""
    standby_problem: str = ""
    """Why the standby could not take over now."""
    request: SwitchRequest | None = None
    """Set by `rmctl switch`, and cleared by the next reconcile."""


class ReplicaState(Frozen):
    """What a job knows about its replica."""

    state: Literal["active", "standby"] = "active"
    """The value of `${replica.state}`."""
    term: Int = 1
    """The value of `${replica.term}`."""
    vital: Bool = False
    """Whether the replica cannot serve without a ready job of this entry."""


def lacks_durable_replica(primary: Sequence[bool], backup: Sequence[bool]) -> bool:
    """Return True if reclaims could stop a bundle. Each argument says whether each of a replica's nodes is durable."""
    return not all(primary) and not (backup and all(backup))
