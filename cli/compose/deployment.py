"""What a conversion needs to know about the project on the server."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple, Protocol

from rmctl.resources.commands import command

BUILT_FROM_ANNOTATION = "rmctl/built-from"
"""`DeployedImages.built_from`, as JSON."""


class MountPoint(NamedTuple):
    job: str
    target: str
    is_writable: bool


class DeployedImages(NamedTuple):
    """Both are by job name."""

    images: Mapping[str, str]
    built_from: Mapping[str, str]
    """The service's `image` when `--build` last deployed it. A name from `--registry` does not show that."""


class Deployment(Protocol):
    def has_volume(self, bundle: str, volume: str, mounts: Collection[MountPoint]) -> bool:
        """Return True if the local directory with these mounts already has this volume in its place."""
        ...

    def import_command(self, volume: str) -> str: ...

    def read_images(self, bundle: str) -> DeployedImages: ...


class NoDeployment:
    """For the commands that use no server."""

    def has_volume(self, bundle: str, volume: str, mounts: Collection[MountPoint]) -> bool:  # noqa: ARG002
        return False

    def import_command(self, volume: str) -> str:
        return command("volume import", volume)

    def read_images(self, bundle: str) -> DeployedImages:  # noqa: ARG002
        return DeployedImages({}, {})


OFFLINE = NoDeployment()
