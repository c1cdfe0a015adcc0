"""Transfers ownership of a container's empty volumes to the container's user.

This goes through the engine's archive API, so it needs neither root nor any program in the image. Like every module
that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import posixpath
import tarfile
from collections.abc import Iterable
from contextlib import suppress
from io import BytesIO

from rmctl.agent.containers.engine import Engine, EngineError, EngineUnreachable

MAX_LISTING_BYTES = 64 * 1024
"""Far larger than the archive of an empty directory."""
MAX_PASSWD_BYTES = 1024 * 1024


def chown_empty_volumes(engine: Engine, container: str, paths: Iterable[str]) -> None:
    """Change the owner of each volume at `paths` that is empty and owned by root. Raises EngineError."""
    user = engine.user_of_container(container).partition(":")[0]
    if user in ("", "0", "root"):
        return
    for path in map(posixpath.normpath, paths):
        directory = _find_empty_directory(engine.read_archive(container, path, MAX_LISTING_BYTES))
        if directory is None or directory.uid != 0:
            continue
        parent, name = posixpath.split(path)
        entry = tarfile.TarInfo(name)
        entry.type, entry.mode, entry.mtime = tarfile.DIRTYPE, directory.mode, directory.mtime
        entry.uid, entry.gid = _resolve_uid(engine, container, user), directory.gid
        try:
            engine.extract_archive(container, parent, archive_of(entry))
        except EngineUnreachable:
            raise
        except EngineError:  # the parent may be read-only, as it is with `readOnly`
            entry.name = "/"  # the volume itself; Docker skips an entry named "."
            engine.extract_archive(container, path, archive_of(entry))


def archive_of(*entries: tarfile.TarInfo) -> bytes:
    """Build a tar archive of directories and empty files."""
    archive = BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for entry in entries:
            tar.addfile(entry)
    return archive.getvalue()


def _find_empty_directory(archive: bytes) -> tarfile.TarInfo | None:
    """Return the archive's only entry if it is a directory. A truncated archive always has several entries."""
    with suppress(tarfile.TarError), tarfile.open(fileobj=BytesIO(archive), mode="r:") as tar:
        first = tar.next()
        if first is not None and first.isdir() and tar.next() is None:
            return first
    return None


def _resolve_uid(engine: Engine, container: str, user: str) -> int:
    if user.isdecimal():
        return int(user)
    archive = engine.read_archive(container, "/etc/passwd", MAX_PASSWD_BYTES)
    with suppress(tarfile.TarError), tarfile.open(fileobj=BytesIO(archive), mode="r:") as tar:
        entry = tar.next()
        passwd = tar.extractfile(entry) if entry is not None and entry.isfile() else None
        for line in passwd or ():
            match line.decode(errors="replace").split(":"):
                case [name, _, uid, *_] if name == user and uid.isdecimal():
                    return int(uid)
    raise EngineError(f'user "{user}" is not in the image\'s /etc/passwd')
