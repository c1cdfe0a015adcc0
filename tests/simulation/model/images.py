"""A container registry with mutable tags, and a simulated node's image cache."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.records.effect import PULL_REFUSED, Applied, Deferred
from rmctl.resources.records.images import digest_of

if TYPE_CHECKING:
    from tests.simulation.world import World

MISSING_IMAGE = "app:missing"
PULL_SECONDS = (0.0, 0.5, 3.0)
REFUSED_RETRY_SECONDS = 30.0


class Registry:
    """Has every image except `MISSING_IMAGE`, and never deletes a digest."""

    def __init__(self) -> None:
        self._tags: dict[str, str] = {}
        self._pushes = 0
        self.broken: set[str] = set()
        """The digests of images that exit soon after they start."""

    def push(self, image: str, *, broken: bool = False) -> str:
        self._pushes += 1
        digest = self._tags[image] = f"sha256:{self._pushes:064x}"
        self.broken |= {digest} if broken else set()
        return digest

    def resolve(self, image: str) -> str:
        return digest_of(image) or self._tags.get(image) or self.push(image)


class ImageCache:
    """Caches the digest that each tag resolved to when it was pulled."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._digests: dict[str, str] = {}
        self._arrivals: dict[str, float] = {}

    def pull(self, image: str, *, always: bool) -> Applied | Deferred:
        """Return immediately, as the real agent does: `Deferred` until the pull has finished."""
        if image == MISSING_IMAGE:
            return Deferred(f"{image}: its registry has no such image", REFUSED_RETRY_SECONDS, PULL_REFUSED)
        now = self._world.scheduler.monotonic
        arrival = self._arrivals.setdefault(image, now + self._world.random.choice(PULL_SECONDS))
        if arrival > now:
            return Deferred(f"pulling {image}", 1.0)
        self.digest(image, always=always)
        return Applied(image)

    def digest(self, image: str, *, always: bool) -> str:
        """Return the digest that a container started from this reference would run."""
        if always or image not in self._digests:
            self._digests[image] = self._world.registry.resolve(image)
        return self._digests[image]
