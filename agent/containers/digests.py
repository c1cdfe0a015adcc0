"""Remembers the digests of the node's images, and which one is the manifest list's.

The engines tell neither. Podman and Docker's containerd store drop an image's digests when its tag moves, and Podman
lists the digest of the list and that of the node's platform in alphabetical order. Their history tells them apart: a
tag names the list if there is one, and an image that is already present can only become part of another list.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

import structlog

from rmctl.agent.containers.engine import Image
from rmctl.agent.shim.files import read_json, replace_json
from rmctl.resources.records.images import digest_of, name_of

log = structlog.get_logger()


class ImageDigests:
    """The record is stored in `file`, so it survives agent restarts."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self._by_image: dict[str, list[str]] = {} if file is None else read_json(file) or {}

    def has(self, image: Image, digest: str) -> bool:
        """In Docker's containerd store, an image's ID is its digest."""
        return digest in self._by_image.get(image.id, ()) or digest == f"sha256:{image.id}"

    def of(self, image: Image, reference: str = "") -> list[str]:
        """Return the digests, the list's first. With a `reference`, omit those that only other repositories have."""
        known = self._by_image.get(image.id, [])
        if not reference or not image.repo_digests:
            return known
        own = {digest_of(entry) for entry in image.repo_digests if name_of(entry) == name_of(reference)}
        return [digest for digest in known if digest in own or digest == image.digest]

    def update(self, images: Sequence[Image], requested: Collection[str]) -> None:
        """Add the digests in a new list of all images. `requested` are those that were pulled by digest."""
        merged = {image.id: _merge(self._by_image.get(image.id, []), image, requested) for image in images}
        if merged == self._by_image:
            return
        self._by_image = merged
        if self._file is None:
            return
        try:
            replace_json(self._file, merged)
        except OSError as error:
            log.warning("cannot record the images' digests", error=str(error))


def _merge(known: list[str], image: Image, requested: Collection[str]) -> list[str]:
    reported = dict.fromkeys(filter(None, (image.digest, *map(digest_of, image.repo_digests))))
    new = [digest for digest in reported if digest not in known]
    if image.digest:  # Podman has had the platform's digest since the first pull
        return new + known
    return [each for each in new if each not in requested] + known + [each for each in new if each in requested]
