"""Tells whether a container's volumes are empty, and transfers ownership of the empty ones to its user.

This goes through the engine's archive API, so it needs neither root nor any program in the image. Like every module
that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import posixpath
import tarfile
from collections.abc import Iterable
from contextlib import suppress
from io import BytesIO

from rmctl.agent.containers.engine import Engine, EngineError, EngineNotFound, EngineUnreachable

MAX_LISTING_BYTES = 64 * 1024
"""Far larger than the archive of an empty directory."""
MAX_PASSWD_BYTES = 1024 * 1024
ACCOUNT_FILES = {"user": "/etc/passwd", "group": "/etc/group"}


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
        entry.uid, entry.gid = _resolve_id(engine, container, "user", user), directory.gid
        try:
            engine.extract_archive(container, parent, archive_of(entry))
        except EngineUnreachable:
            raise
        except EngineError:  # the parent may be read-only, as it is with `readOnly`
            entry.name = "/"  # the volume itself; Docker skips an entry named "."
            engine.extract_archive(container, path, archive_of(entry))


def has_files(engine: Engine, container: str, path: str, mounts: Iterable[str] = ()) -> bool | None:
    """Return True if there is anything but directories at `path`, or too much to tell. Raises EngineError.

    Docker also lists the `mounts` below the path. Their files do not count, and None means that they hide the rest.
    """
    archive = engine.read_archive(container, path, MAX_LISTING_BYTES)
    skipped, has_skipped = tuple(f"{posixpath.relpath(mount, path)}/" for mount in mounts), False
    with suppress(tarfile.TarError), tarfile.open(fileobj=BytesIO(archive), mode="r:") as tar:
        for entry in tar:
            if f"{entry.name.partition('/')[2]}/".startswith(skipped):
                has_skipped = True
            elif not entry.isdir():
                return True
        if len(archive) < MAX_LISTING_BYTES:
            return False
    return None if has_skipped else True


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


def resolve_owner(engine: Engine, container: str) -> tuple[int, int]:
    """Return the user and group IDs that a container runs as. Raises EngineError."""
    user, _, group = engine.user_of_container(container).partition(":")
    uid = _resolve_id(engine, container, "user", user or "0")
    if group:
        return uid, _resolve_id(engine, container, "group", group)
    groups = (fields[3] for fields in _read_accounts(engine, container, ACCOUNT_FILES["user"]) if fields[2] == str(uid))
    return uid, next((int(gid) for gid in groups if gid.isdecimal()), 0)


def _resolve_id(engine: Engine, container: str, kind: str, name: str) -> int:
    if name.isdecimal():
        return int(name)
    for fields in _read_accounts(engine, container, ACCOUNT_FILES[kind]):
        if fields[0] == name and fields[2].isdecimal():
            return int(fields[2])
    raise EngineError(f'{kind} "{name}" is not in the image\'s {ACCOUNT_FILES[kind]}')


def _read_accounts(engine: Engine, container: str, path: str) -> list[list[str]]:
    """Return the lines of /etc/passwd or /etc/group, each split into at least four fields."""
    with suppress(tarfile.TarError, EngineNotFound):
        archive = engine.read_archive(container, path, MAX_PASSWD_BYTES)
        with tarfile.open(fileobj=BytesIO(archive), mode="r:") as tar:
            entry = tar.next()
            lines = tar.extractfile(entry) if entry is not None and entry.isfile() else None
            return [line.decode(errors="replace").split(":") for line in lines or () if line.count(b":") >= 3]
    return []
