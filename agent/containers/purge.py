"""Uses the container engine's privileges to remove files that a container created as another user."""

from __future__ import annotations

import hashlib
import os
import tarfile
from pathlib import Path

from rmctl.agent.containers.engine import Engine
from rmctl.agent.containers.volumes import archive_of

MOUNT_POINT = "/parent"


def purge(engine: Engine, directory: Path) -> None:
    """Remove a directory whose parent is writable by this user. Raises EngineError and OSError.

    The engine extracts an empty file over the directory, through a container that is never started. This needs neither
    a registry image nor `rm` in the job's image. Calls for the same parent must not overlap: they use the same
    container and image name, so that each call also cleans up after an earlier crash.
    """
    name = f"rmctl-purge-{hashlib.sha256(os.fsencode(directory.parent)).hexdigest()[:16]}"
    image = f"localhost/{name}"
    _remove_helper(engine, name, image)
    try:
        engine.import_image(image, archive_of(tarfile.TarInfo("empty")))
        host = {"Binds": [f"{directory.parent}:{MOUNT_POINT}"], "NetworkMode": "none"}
        engine.create_container(name, {"Image": image, "Cmd": ["/empty"], "HostConfig": host})
        engine.extract_archive(name, MOUNT_POINT, archive_of(tarfile.TarInfo(directory.name)))
    finally:
        _remove_helper(engine, name, image)
    directory.unlink()


def _remove_helper(engine: Engine, container: str, image: str) -> None:
    engine.remove_container(container)
    engine.remove_image(image)
