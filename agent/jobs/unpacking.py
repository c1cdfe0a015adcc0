"""Unpacks a job's blobs into its directory, or into the directories that its container mounts.

Every path is opened one component at a time without following symlinks, so nothing is written outside the directory.
An interrupted unpack leaves no partial file under its final name, and the next start repeats it.
"""

from __future__ import annotations

import errno
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import groupby
from pathlib import Path
from typing import IO

from rmctl.agent.errors import InvalidSpec, JobRejected
from rmctl.agent.jobs import job_files
from rmctl.agent.jobs.directories import open_directory
from rmctl.agent.jobs.job_files import FIELD, MODE, FileLocations, mount_name, replace_entry, reporting_full_disk
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, read_json, replace_json
from rmctl.agent.start_request import JobFile
from rmctl.resources.archives import Entry, InvalidArchive, list_entries, read_entries
from rmctl.resources.records.blobs import ROOT

EXECUTABLE_MODE = 0o755
MOUNTED = "mounted"
"""The name of an unpacked blob within its private directory, if a container mounts it."""
CachedBlob = Callable[[str], Path]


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
    mounts = {}
    with reporting_full_disk():
        _replace_record(locations, {path for name, paths in listed.items() if name[0] != "/" for path in paths})
        for file in blobs:
            if file.path.startswith("/"):
                _extract(file, cached(file.blob), locations.mounts, mount_name(file), MOUNTED)
                mounts[f"{file.path}:ro"] = str(locations.mounts / mount_name(file) / MOUNTED)
            else:
                _extract(file, cached(file.blob), locations.jobs, locations.name, file.path)
    return mounts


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
        entries.append(Entry(ROOT, "directory"))
    elif file.path == ROOT:
        raise InvalidSpec(f'{FIELD}: "{ROOT}" is the job directory, but its blob is a single file')
    return [_join(file.path, entry.path) + "/" * (entry.type == "directory") for entry in entries]


def _is_single_file(entries: Sequence[Entry]) -> bool:
    return bool(entries) and entries[0].path == ROOT


def _join(parent: str, path: str) -> str:
    return posixpath.normpath(f"{parent}/{path}")


def _replace_record(locations: FileLocations, paths: set[str]) -> None:
    """Remove the entries that are no longer wanted, and record the wanted ones before they are created.

    Removal comes first, because a new entry may replace an old one of another type. A directory remains as long as it
    contains files that the job has written.
    """
    previous = set((read_json(locations.unpacked) or {"paths": []})["paths"])
    for path in sorted(previous - paths - {f"{ROOT}/"}, reverse=True):
        parent, name = posixpath.split(path.removesuffix("/"))
        with suppress(OSError, JobRejected), _opened(locations.jobs, locations.name, parent) as directory:
            (os.rmdir if path.endswith("/") else os.unlink)(name, dir_fd=directory)
    if not paths:
        locations.unpacked.unlink(missing_ok=True)
    elif paths != previous:
        locations.unpacked.parent.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
        replace_json(locations.unpacked, {"paths": sorted(paths)})


def _extract(file: JobFile, blob_path: Path, base: Path, name: str, target: str) -> None:
    """Extract a blob to the path `target` within the directory `base/name`."""
    is_directory = True
    with _open_blob(file, blob_path) as blob:
        entries = read_entries(blob, file.blob)
        for parent, siblings in groupby(entries, lambda item: posixpath.dirname(_join(target, item[0].path))):
            with _opened(base, name, parent) as directory:
                for entry, content in siblings:
                    is_directory = entry.path != ROOT
                    if entry.type == "directory":
                        _make_directory(base, name, _join(target, entry.path))
                    else:
                        _write(directory, _join(target, entry.path), entry, content)
    if is_directory:
        _make_directory(base, name, target)


def _write(directory: int, path: str, entry: Entry, content: Iterable[bytes]) -> None:
    mode = EXECUTABLE_MODE if entry.executable else MODE
    replace_entry(directory, path, entry.target if entry.type == "symlink" else content, mode)


def _make_directory(base: Path, name: str, path: str) -> None:
    """Create a directory that a container's user can read. The agent's private directories keep other users out."""
    with _opened(base, name, path) as directory, suppress(PermissionError):  # a container may have taken it over
        os.fchmod(directory, EXECUTABLE_MODE)


@contextmanager
def _opened(base: Path, name: str, path: str) -> Iterator[int]:
    handle = open_directory(base, name, f"./{path}", FIELD)
    try:
        yield handle
    finally:
        os.close(handle)
