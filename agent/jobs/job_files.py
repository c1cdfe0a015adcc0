"""Writes the files of a job: texts into its folder, and secrets into memory.

A container gets a mount for each secret, and for each file with an absolute path.
"""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from rmctl.agent.errors import Refusal
from rmctl.agent.jobs.folders import open_folder
from rmctl.agent.order import JobFile
from rmctl.agent.shim.files import PRIVATE_FILE, PRIVATE_FOLDER, read_json, replace_json
from rmctl.resources.records.effect import NO_PROGRAM
from rmctl.resources.records.images import JOB_FOLDER

MODE = 0o644
SECRET_MODE = 0o400
MOUNTED_SECRET_MODE = 0o444
"""For a container whose user cannot be made the owner: nobody else can reach the file."""
FULL = (errno.ENOSPC, errno.EDQUOT)
NO_SPACE = "no space for files"
FIELD = "files"
NEW = ".rmctl-new"
"""The name of a file while it is written."""


@dataclass(frozen=True)
class FileFolders:
    """Where the files of one instance go.

    `jobs` holds the folders of jobs, and `name` is that of this one. `own` is for texts that a container mounts.
    `record` lists the files in the job's folder, which outlives the instance: those that the job does not have any
    more are removed.
    """

    jobs: Path
    name: str
    own: Path
    record: Path


def write(
    files: Sequence[JobFile], folders: FileFolders, open_memory: Callable[[], Path], user: str | None = None
) -> Mapping[str, str]:
    """Write the files before an instance starts, and return the mounts of its container, by path inside of it.

    `open_memory` returns the folder for the secrets. `user` is that of the container, and None for a process.

    Raises InvalidSpec for a path that leads out of the job's folder, Refusal if something is in the way, and OSError.
    """
    mounts = {}
    with _recorded(files, folders):
        for file in files:
            if file.secret:
                hidden = _write_secret(file, open_memory(), user)
                if user is not None:
                    mounts[_inner(file.path)] = str(hidden)
                if not file.path.startswith("/"):
                    _put(folders, file.path, "" if user is not None else hidden)
            elif file.path.startswith("/"):
                mounts[file.path] = str(_write_in_place(file, folders.own))
            else:
                _put(folders, file.path, file.text)
    return mounts


def write_again(files: Sequence[JobFile], folders: FileFolders) -> None:
    """Write the texts of a running instance. Its secrets stay as they are. Raises as `write` does."""
    with _recorded(files, folders):
        for file in files:
            if file.secret:
                continue
            if file.path.startswith("/"):
                _write_in_place(file, folders.own)
            else:
                _put(folders, file.path, file.text)


def masked(secrets: Mapping[str, str], files: Iterable[JobFile]) -> Mapping[str, str]:
    """All secrets of a job, which its log must not show, by variable or path."""
    return {**secrets, **{file.path: file.text for file in files if file.secret}}


def _inner(path: str) -> str:
    """The path inside of a container."""
    return path if path.startswith("/") else f"{JOB_FOLDER}/{path}"


@contextmanager
def _recorded(files: Sequence[JobFile], folders: FileFolders) -> Iterator[None]:
    """Record the files before they are written, and remove afterwards those that the job does not have any more."""
    known = read_json(folders.record) or {"paths": []}
    earlier, paths = set(known["paths"]), {file.path for file in files if not file.path.startswith("/")}
    try:
        if paths - earlier:
            folders.record.parent.mkdir(mode=PRIVATE_FOLDER, exist_ok=True)
            replace_json(folders.record, {"paths": sorted(paths | earlier)})
        yield
        if earlier - paths:
            for path in earlier - paths:
                _remove(folders, path)
            replace_json(folders.record, {"paths": sorted(paths)})
    except OSError as error:
        raise (OSError(error.errno, NO_SPACE) if error.errno in FULL else error) from error


def _put(folders: FileFolders, path: str, content: str | Path) -> None:
    """Replace a file in the job's folder, whatever it was, by one with this text, or by a link."""
    with _parent(folders, path) as (parent, name):
        with suppress(FileNotFoundError):
            os.unlink(NEW, dir_fd=parent)
        try:
            if isinstance(content, Path):
                os.symlink(content, NEW, dir_fd=parent)
            else:
                _create(NEW, content, MODE, parent=parent)
            os.rename(NEW, name, src_dir_fd=parent, dst_dir_fd=parent)
        except OSError as error:
            with suppress(OSError):
                os.unlink(NEW, dir_fd=parent)
            if isinstance(error, IsADirectoryError):
                raise Refusal(NO_PROGRAM, f'{FIELD}: "{path}" is a folder on this node') from error
            raise


def _remove(folders: FileFolders, path: str) -> None:
    with suppress(OSError, Refusal), _parent(folders, path) as (parent, name):
        os.unlink(name, dir_fd=parent)


@contextmanager
def _parent(folders: FileFolders, path: str) -> Iterator[tuple[int, str]]:
    """The descriptor of the folder with a file, and the name of the file."""
    above, _, name = path.rpartition("/")
    handle = open_folder(folders.jobs, folders.name, above, FIELD)
    try:
        yield handle, name
    finally:
        os.close(handle)


def _create(path: str | Path, text: str, mode: int, *, parent: int | None = None, owner: int | None = None) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(path, flags, PRIVATE_FILE, dir_fd=parent), "wb") as file:
        file.write(text.encode())
        if owner is not None:
            os.fchown(file.fileno(), owner, -1)
        os.fchmod(file.fileno(), mode)


def _write_in_place(file: JobFile, own: Path) -> Path:
    """Write a text that a container mounts: it would not see a file that replaces this one.

    The space is taken first, so that the old text stays if the disk is full.
    """
    own.mkdir(mode=PRIVATE_FOLDER, exist_ok=True)
    path, data = own / _name(file), file.text.encode()
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE), "wb") as opened:
        os.fchmod(opened.fileno(), MODE)
        if data:
            os.posix_fallocate(opened.fileno(), 0, len(data))
        opened.write(data)
        opened.truncate()
    return path


def _write_secret(file: JobFile, memory: Path, user: str | None) -> Path:
    path = memory / _name(file)
    path.unlink(missing_ok=True)
    number = (user or "0").partition(":")[0]
    if number == "0":
        _create(path, file.text, SECRET_MODE)
    elif number.isdecimal() and os.getuid() == 0:
        _create(path, file.text, SECRET_MODE, owner=int(number))
    else:
        _create(path, file.text, MOUNTED_SECRET_MODE)
    return path


def _name(file: JobFile) -> str:
    return hashlib.sha256(file.path.encode()).hexdigest()[:32]
