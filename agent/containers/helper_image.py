"""The nearly empty image of the agent's own containers, which is imported instead of pulled."""

from __future__ import annotations

import tarfile
from io import BytesIO

from rmctl.agent.containers.engine import Engine, EngineNotFound

IMAGE = "localhost/rmctl-helper:1"
ACCOUNTS = b"root:x:0:0::/tmp:/bin/sh\n"
"""The image's /etc/passwd, without which ssh refuses to run."""


def ensure_image(engine: Engine) -> None:
    """Raises EngineError."""
    try:
        engine.user_of_image(IMAGE)
    except EngineNotFound:
        engine.import_image(IMAGE, _root_file_system())


def _root_file_system() -> bytes:
    archive, directory, accounts = BytesIO(), tarfile.TarInfo("tmp"), tarfile.TarInfo("etc/passwd")
    directory.type, directory.mode, accounts.size = tarfile.DIRTYPE, 0o1777, len(ACCOUNTS)
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(directory)
        tar.addfile(accounts, BytesIO(ACCOUNTS))
    return archive.getvalue()
