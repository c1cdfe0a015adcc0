"""What a bundle has said about the lifetime of its data."""

from __future__ import annotations

from enum import Enum, auto

from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.labels import OWNER_KIND_LABEL

GIT_SYNC = "git-sync"


class Persistence(Enum):
    STATED = auto()
    """The bundle has `persistentVolumes: true`."""
    DECLINED = auto()
    """The bundle has `persistentVolumes: false`, which is consent to losing its data."""
    DEFAULT = auto()
    """The bundle states neither, so the data of its services is kept."""
    TEMPORARY = auto()
    """The bundle states neither, and is meant to go away: it has `deleteAfterSeconds`, or a custom resource owns it."""


def persistence_of(bundle: Bundle) -> Persistence:
    """Read the stored document, because the parsed spec cannot tell `false` from an omitted field."""
    stated = bundle.document.get("persistentVolumes")
    if stated is not None:
        return Persistence.STATED if stated else Persistence.DECLINED
    is_manifest = bundle.labels.get(OWNER_KIND_LABEL) in (None, GIT_SYNC)  # a sync applies what someone has written
    if is_manifest and bundle.spec.delete_after_seconds is None:
        return Persistence.DEFAULT
    return Persistence.TEMPORARY
