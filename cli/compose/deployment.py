"""What a conversion needs to know about the project on the server."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Protocol

from rmctl.resources.commands import command


class MountPoint(NamedTuple):
    job: str
    target: str
    is_writable: bool


class Deployment(Protocol):
    def has_volume(self, bundle: str, volume: str, mounts: Collection[MountPoint]) -> bool:
        """Return True if the local directory with these mounts already has this volume in its place."""
        ...

    def import_command(self, volume: str) -> str: ...


class NoDeployment:
    """For the commands that use no server."""

    def has_volume(self, bundle: str, volume: str, mounts: Collection[MountPoint]) -> bool:  # noqa: ARG002
        return False

    def import_command(self, volume: str) -> str:
        return command("volume import", volume)


OFFLINE = NoDeployment()
