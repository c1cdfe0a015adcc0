"""The image digest pinned for a version of a job entry."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rmctl.resources.model import Frozen, Instant, Text, Timestamp
from rmctl.resources.records.images import DIGEST


class PulledImage(Frozen):
    """The result of `rmctl apply --pull` for an entry."""

    image: Text
    """The entry's `image`."""
    digest: Annotated[Text, Field(pattern=f"^{DIGEST.pattern}$")]
    """The digest that the registry had for it."""
    at: Timestamp
    """When it was pulled."""


class ImagePin(Frozen):
    """The digest that an entry's image tag resolves to, until the entry is changed or restarted."""

    entry: str
    """The name of the entry, or of the node service."""
    image: str
    """The entry's `image`."""
    digest: str | None = None
    """The first digest reported by a ready job of this version. Unset until then."""
    version: str
    """A fingerprint of the fields that restart the entry's jobs when changed."""
    restarted_at: Instant | None = None
    """When the whole entry was last restarted. A later restart resolves the tag again."""
    exact: bool = False
    """An undo has restored the digest, so the tag may name the image that was undone, and is no fallback."""
