"""An instance that a restored server finds running, although its backup has no record of it."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.model import Frozen, Instant, Number, Text

SurvivorObstacle = Literal["NewerSpec", "OlderSpec", "Stopped", "Addresses", "Volumes", "Handover", "NoFit"]


class StartStamp(Frozen):
    """What an instance was started with. Its agent stores this, and returns it whenever it connects."""

    version: Text
    """A digest of the spec fields that restart the job, without the times of restarts and pulls."""
    restarted_at: Instant | None = None
    """The spec's `restartedAt`."""
    peers: Text = ""
    """A digest of the addresses that only a restart can change."""
    copies: Text = ""
    """A digest of the volume copies that it mounts."""
    devices: tuple[Text, ...] = ()
    """The IDs of its devices."""
    on_disconnect: Literal["replace", "stop", "hold"] = "replace"
    """The policy that its agent follows."""
    time_limit_seconds: Annotated[Number, Field(gt=0)] | None = None
    """Its initial time limit."""
    run_time: Instant | None = None
    """The scheduled time of a cron run."""


class Survivor(Frozen):
    """An instance that was started after the server's backup, and has yet to be adopted or stopped."""

    instance: str
    """Its ID."""
    stamp: StartStamp
    """What it was started with."""
    obstacle: SurvivorObstacle | None = None
    """Why it cannot be adopted. Unset until the job has been reconciled."""
    stops_at: Instant | None = None
    """When it is stopped unless it has been adopted. Unset until the server is resumed."""
