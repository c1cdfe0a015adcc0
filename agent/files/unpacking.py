"""Unpacks a job's blobs into its directory, or into the directories that its container mounts.

Every path is opened one component at a time without following symlinks, so nothing is written outside the directory.
An interrupted unpack leaves no partial file under its final name, and the next start repeats it. Otherwise, a blob is
unpacked into a job's directory only once, so that a retry finds what the previous attempt has saved there.
"""

from __future__ import annotations

import errno
import os
import posixpath
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import groupby
from pathlib import Path
from typing import IO, TypedDict

from rmctl.agent.errors import InvalidSpec, JobRejected
from rmctl.agent.files import job_files
from rmctl.agent.files.job_files import FIELD, MODE, FileLocations, mount_name, replace_entry, reporting_full_disk
from rmctl.agent.shim.accounts import acting_as
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, read_json, replace_json
from rmctl.agent.shim.processes import boot_id
from rmctl.agent.start_request import JobFile
from rmctl.resources.archives import ArchiveEntry, InvalidArchive, list_entries, read_entries
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.blobs import ROOT

EXECUTABLE_MODE = 0o755
MOUNTED = "mounted"
"""The name of an unpacked blob within its private directory, if a container mounts it."""
CachedBlob = Callable[[str], Path]


class Unpacked(TypedDict):
    """The entries of a blob that have been written to the job directory, and when that first finished."""

    paths: list[str]
    at: float


def write_all(
    files: Sequence[JobFile],
    locations: FileLocations,
    cached: CachedBlob,
    open_memory: Callable[[], Path],
    user: str | None,
) -> Mapping[str, str]:
    """Like `job_files.write`, but first unpack the blobs, so that the other files override their entries."""
    others, mounts = [file for file in files if not file.blob], dict[str, str]()
    if len(others) < len(files) or locations.unpacked.exists():
        job_files.remove_dropped(others, locations)
        mounts = _unpack(files, locations, cached)
    return {**mounts, **job_files.write(others, locations, open_memory, user)}


def _unpack(files: Sequence[JobFile], locations: FileLocations, cached: CachedBlob) -> dict[str, str]:
    """Replace the entries of earlier blobs, and return the container mounts, keyed by container path and mode."""
    blobs = sorted((file for file in files if file.blob), key=lambda file: (file.path != ROOT, file.path))
    listed = {file.path: _list(file, cached(file.blob)) for file in blobs}
    inside = [file for file in blobs if not file.path.startswith("/")]
    sources = {path: file.blob for file in inside for path in listed[file.path]}
    sources |= {file.path: "" for file in files if not file.blob and not file.path.startswith("/")}
    _check_nesting(sources)
    record = read_json(locations.unpacked) or {"paths": []}
    with acting_as(locations.account):
        done = _find_unpacked(record, sources, locations.jobs / locations.name)
    skipped = {path for blob in done.values() for path in blob["paths"]}
    paths, mounts = {path for file in inside for path in listed[file.path]}, {}
    with reporting_full_disk():
        _remove_entries(locations, set(record["paths"]) - paths)
        record = _save_record(locations, record, paths, done)  # before the entries are created
        for file in blobs:
            if file.path.startswith("/"):
                mounted = replace(locations, jobs=locations.mounts, name=mount_name(file), account=None)
                _extract(file, cached(file.blob), mounted, MOUNTED)
                mounts[f"{file.path}:ro"] = str(locations.mounts / mount_name(file) / MOUNTED)
            elif not skipped.issuperset(listed[file.path]):
                _extract(file, cached(file.blob), locations, file.path, skipped)
        for digest in {file.blob for file in inside}:
            written = sorted(path for path, source in sources.items() if source == digest)
            done = {**done, digest: Unpacked(paths=written, at=done[digest]["at"] if digest in done else time.time())}
        _save_record(locations, record, paths, done)
    return mounts


def _check_nesting(paths: Collection[str]) -> None:
    """Raise InvalidSpec if the job's files need one path to be both a directory and a file or symlink."""
    directories: set[str] = set()
    for path in paths:
        parent = posixpath.dirname(path)
        while parent and parent not in directories:
            if parent in paths:
                problem = f'"{parent}" is a file or symbolic link, but "{path}" needs it to be a directory'
                raise InvalidSpec(f"{FIELD}: {problem}; move one of them")
            directories.add(parent)
            parent = posixpath.dirname(parent)


def _find_unpacked(record: Document, sources: Mapping[str, str], directory: Path) -> dict[str, Unpacked]:
    """Return the entries that must not be written again, by digest. `sources` maps each wanted path to its digest.

    Entries are not synced to disk. After a reboot, or if none of them is left, only those that the job has changed are
    therefore trusted.
    """
    done = {}
    for digest, blob in record.get("blobs", {}).items():
        paths = [path for path in blob["paths"] if sources.get(path) == digest]
        remains = any(_changed_at(directory / path) for path in paths if not path.endswith("/"))
        if not remains or record["boot_id"] != boot_id():
            paths = [path for path in paths if path[-1] != "/" and _changed_at(directory / path) > blob["at"]]
        if paths:
            done[digest] = Unpacked(paths=paths, at=blob["at"])
    return done


def _changed_at(path: Path) -> float:
    """Return when a file was last changed or replaced, or 0 if it does not exist."""
    try:
        return path.lstat().st_ctime
    except OSError:
        return 0.0


@contextmanager
def _open_blob(file: JobFile, path: Path) -> Iterator[IO[bytes]]:
    """Open a cached blob, and remove it if it turns out to be damaged, so that the next start downloads it again."""
    try:
        with path.open("rb") as blob:
            yield blob
    except InvalidArchive as error:
        path.unlink(missing_ok=True)
        raise OSError(errno.EIO, f'{FIELD}: the downloaded archive for "{file.path}" {error}') from error


def _list(file: JobFile, path: Path) -> list[str]:
    """Verify a blob, and return the paths that it creates. A directory's path ends with a slash."""
    with _open_blob(file, path) as blob:
        entries = list_entries(blob, file.blob)
    if not _is_single_file(entries):
        entries.append(ArchiveEntry(ROOT, "directory"))
    elif file.path == ROOT:
        raise InvalidSpec(f'{FIELD}: "{ROOT}" is the job directory, but its blob is a single file')
    return [_path_of(file.path, entry) for entry in entries]


def _path_of(target: str, entry: ArchiveEntry) -> str:
    return _join(target, entry.path) + ("/" if entry.type == "directory" else "")


def _is_single_file(entries: Sequence[ArchiveEntry]) -> bool:
    return bool(entries) and entries[0].path == ROOT


def _join(parent: str, path: str) -> str:
    return posixpath.normpath(f"{parent}/{path}")


def _remove_entries(locations: FileLocations, paths: set[str]) -> None:
    """Remove entries that are no longer wanted, before new ones of another type may replace them.

    A directory remains as long as it contains files that the job has written.
    """
    for path in sorted(paths - {f"{ROOT}/"}, reverse=True):
        parent, name = posixpath.split(path.removesuffix("/"))
        with suppress(OSError, JobRejected), locations.open(f"./{parent}") as directory:
            (os.rmdir if path.endswith("/") else os.unlink)(name, dir_fd=directory)


def _save_record(locations: FileLocations, stored: Document, paths: set[str], done: Mapping[str, Unpacked]) -> Document:
    """Record the entries that may exist, and those that are known to have been written. Returns the record."""
    record = {"paths": sorted(paths), "blobs": done, "boot_id": boot_id()}
    if not paths:
        locations.unpacked.unlink(missing_ok=True)
    elif record != stored:
        locations.unpacked.parent.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
        replace_json(locations.unpacked, record)
    return record


def _extract(file: JobFile, blob_path: Path, into: FileLocations, target: str, skipped: Container[str] = ()) -> None:
    """Extract a blob to the path `target` within the job directory. `skipped` holds paths from `_list`."""
    is_directory = True
    with _open_blob(file, blob_path) as blob:
        entries = (item for item in read_entries(blob, file.blob) if _path_of(target, item[0]) not in skipped)
        for parent, siblings in groupby(entries, lambda item: posixpath.dirname(_join(target, item[0].path))):
            with into.open(f"./{parent}") as directory:
                for entry, content in siblings:
                    is_directory = entry.path != ROOT
                    if entry.type == "directory":
                        _make_directory(into, _join(target, entry.path))
                    else:
                        _write(directory, _join(target, entry.path), entry, content)
    if is_directory:
        _make_directory(into, target)


def _write(directory: int, path: str, entry: ArchiveEntry, content: Iterable[bytes]) -> None:
    mode = EXECUTABLE_MODE if entry.executable else MODE
    replace_entry(directory, path, entry.target if entry.type == "symlink" else content, mode)


def _make_directory(into: FileLocations, path: str) -> None:
    """Create a directory that a container's user can read. Except for an owner's job, its parents keep others out."""
    with into.open(f"./{path}") as directory, suppress(PermissionError):  # a container may have taken it over
        os.fchmod(directory, EXECUTABLE_MODE if into.account is None else PRIVATE_DIRECTORY)
