"""Image garbage collection: selects the images to remove when the container engine's disk is nearly full."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import structlog

from rmctl.agent.containers.engine import Engine, Image
from rmctl.agent.shim.files import read_json, replace_json

DISK_USAGE_THRESHOLD = 0.85
"""The disk usage fraction at which image removal starts."""
log = structlog.get_logger()


class PulledImages:
    """Records the ID and pull time of each image that the agent pulled. Only these images are ever removed.

    The record is stored in `file`, so it survives agent restarts.
    """

    def __init__(self, file: Path | None, now: Callable[[], float] = time.time) -> None:
        self._file = file
        self._now = now
        self._times: dict[str, float] = {} if file is None else read_json(file) or {}

    def add(self, image: str) -> None:
        """Record a pull. If the write fails (for example, on a full disk), a restarted agent won't remove the image."""
        self._times[image] = self._now()
        self._store()

    def list_unused(self, present: Sequence[Image], used: Collection[str]) -> tuple[Image, ...]:
        """Return the pulled images that are still present and not used by any container, oldest first."""
        known = {image.id: image for image in present if image.id in self._times}
        if len(known) < len(self._times):
            self._times = {image: at for image, at in self._times.items() if image in known}
            self._store()
        return tuple(
            known[image_id]
            for image_id in sorted(known, key=lambda image_id: self._times[image_id])
            if image_id not in used
        )

    def _store(self) -> None:
        if self._file is None:
            return
        try:
            replace_json(self._file, self._times)
        except OSError as error:
            log.warning("cannot record the pulled images", error=str(error))


def references_of(image: Image, digests: Sequence[str]) -> frozenset[str]:
    """Return all references to an image. An image whose tag has moved may have only its digests, or its ID."""
    return frozenset((*image.tags, *image.repo_digests)) or frozenset(digests or [f"sha256:{image.id}"])


def remove_with_names(engine: Engine, image_id: str) -> None:
    """Raises EngineError, for example if the image is in use.

    An image that has several names can be deleted by its ID only with force, which would also override its containers.
    """
    for name in (*engine.list_image_names(image_id), image_id):
        engine.remove_image(name)


def is_disk_nearly_full(engine: Engine) -> bool:
    """Return True if a disk that may hold images is nearly full. Raises EngineError."""
    return any(map(_is_nearly_full, engine.list_image_directories()))


def _is_nearly_full(directory: str) -> bool:
    try:
        disk = os.statvfs(directory)
    except OSError:
        return False
    used = disk.f_blocks - disk.f_bfree
    return used >= DISK_USAGE_THRESHOLD * (used + disk.f_bavail)
