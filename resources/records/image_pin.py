"""The image digest that belongs to a version of a job entry."""

from __future__ import annotations

from rmctl.resources.model import Frozen, Instant


class ImagePin(Frozen):
    """What the image tag of an entry stands for, until the entry is changed or restarted."""

    entry: str
    """The name of the entry, or of the node service."""
    image: str
    """The entry's `image`."""
    digest: str | None = None
    """The first digest that a ready job of this version reported. Unset until then."""
    version: str
    """A fingerprint of the fields whose change restarts the entry's jobs."""
    restarted_at: Instant | None = None
    """The last restart of the whole entry. A later one resolves the tag again."""
