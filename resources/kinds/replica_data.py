"""The part of a bundle's status that records which volumes a replica has, and which node holds them."""

from __future__ import annotations

from pydantic import Field

from rmctl.resources.model import Frozen, Instant, Text


class ReplicaData(Frozen):
    """The data that the jobs of one replica share."""

    node: str | None = None
    """The node that holds the data. The replica cannot run on any other node. Unset until a job with data has run."""
    volumes: dict[Text, Text] = Field(default_factory=dict)
    """The ID of each bundle volume that a job has been given, by name. A scoped volume is retired with its ID."""
    restarted_at: Instant | None = None
    """The bundle's `restartedAt` when the node was last known to exist. A later restart gives up a deleted node."""
