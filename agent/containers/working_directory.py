"""Starts a one-off command in the job's directory, where its files outlast it, unless it needs the image's."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from typing import Any

from rmctl.agent.containers.engine import Engine, EngineError, EngineUnreachable
from rmctl.resources.records.images import JOB_DIRECTORY

PATH = re.compile(r"[\w./+@-]+")
NOT_FROM_THE_IMAGE = re.compile(
    r"/.*|\.+|bin|dev|etc|home|lib|media|mnt|opt|proc|rmctl|root|run|sbin|srv|sys|tmp|usr|var"
)
"""Absolute paths, and words that exist in every container's root."""


def create_in_job_directory(engine: Engine, name: str, settings: Mapping[str, Any]) -> None:
    """Create a container that has a command and no working directory of its own. Raises EngineError."""
    if not engine.has_workdir_or_entrypoint(settings["Image"]):
        engine.create_container(name, {**settings, "WorkingDir": JOB_DIRECTORY})
        # An image without a WORKDIR may have its program in `/`, as in `python train.py`.
        words = {posixpath.normpath(word) for argument in settings["Cmd"] for word in PATH.findall(argument)}
        paths = (f"/{word}" for word in sorted(words) if not NOT_FROM_THE_IMAGE.fullmatch(word))
        if not any(_exists(engine, name, path) for path in paths):
            return
        engine.remove_container(name)
    engine.create_container(name, settings)


def _exists(engine: Engine, name: str, path: str) -> bool:
    try:
        return engine.find_path(name, path) is not None
    except EngineUnreachable:
        raise
    except EngineError:  # the word is no valid path, for example because it is too long
        return False
