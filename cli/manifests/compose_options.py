"""The flags that control how compose files are read, shared by every verb that takes them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, NamedTuple

import typer

from rmctl.cli.compose.deployment import OFFLINE, Deployment
from rmctl.cli.compose.image_build import BuildMode
from rmctl.cli.errors import UsageError

EnvFiles = Annotated[
    list[str] | None,
    typer.Option("--env-file", metavar="FILE", help="variables for a compose file, instead of .env; repeatable"),
]
Profiles = Annotated[
    list[str] | None, typer.Option("--profile", metavar="PROFILE", help="compose profile to activate; repeatable")
]
ComposePool = Annotated[
    str,
    typer.Option(
        "--pool",
        metavar="POOL",
        help='pool for a compose file [default: its current pool, else the only pool, else "default"]',
    ),
]
ComposeName = Annotated[
    str,
    typer.Option("--name", metavar="NAME", help="bundle name for a compose file [default: the compose project's name]"),
]
DeleteVolumes = Annotated[bool, typer.Option("--delete-volumes", hidden=True, help="has no effect")]


class ComposeOptions(NamedTuple):
    env_files: Sequence[str] | None = None
    profiles: Sequence[str] | None = None
    pool: str = ""
    name: str = ""
    deployment: Deployment = OFFLINE
    build_mode: BuildMode = BuildMode.KEEP
    registry: str = ""

    def arguments(self) -> list[tuple[str, str]]:
        """Return the (flag, value) pairs that were passed."""
        return [
            *(("--env-file", path) for path in self.env_files or ()),
            *(("--profile", profile) for profile in self.profiles or ()),
            *((flag, value) for flag, value in (("--pool", self.pool), ("--name", self.name)) if value),
        ]

    def for_apply(self, *, build: bool, pull: bool, registry: str) -> ComposeOptions:
        if build:
            return self._replace(build_mode=BuildMode.BUILD, registry=registry)
        return self._replace(build_mode=BuildMode.PULL if pull else BuildMode.KEEP)

    def for_preview(self) -> ComposeOptions:
        return self._replace(build_mode=BuildMode.PREVIEW)

    def reject(self) -> None:
        """Raise UsageError if any flag was passed. Call this if there is no compose file."""
        if self.build_mode is BuildMode.BUILD:
            raise UsageError("--build applies only to compose files")
        if arguments := self.arguments():
            raise UsageError(f"{arguments[0][0]} applies only to compose files")


NO_OPTIONS = ComposeOptions()
