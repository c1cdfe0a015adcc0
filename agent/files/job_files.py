"""Writes a job's files: regular files to the job directory, and secrets to an in-memory file system.

In a container, each secret and each file with an absolute path is bind-mounted.
"""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from rmctl.agent.errors import JobRejected
from rmctl.agent.files.directories import open_directory
from rmctl.agent.shim.accounts import Account, acting_as
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, PRIVATE_FILE, read_json, replace_json
from rmctl.agent.start_request import JobFile
from rmctl.agent.trees import create_file
from rmctl.resources.records.effect import NO_PROGRAM
from rmctl.resources.records.images import JOB_DIRECTORY

MODE = 0o644
SECRET_MODE = 0o400
MOUNTED_SECRET_MODE = 0o444
"""Used if the container's user cannot be made the owner. The parent directory keeps other users out."""
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
NO_SPACE = "no disk space left for the job's files"
FIELD = "files"
UNPACKED_SUFFIX = ".unpacked"
TEMP_NAME = ".rmctl-new"
"""The temporary name of a file that is being written."""


@dataclass(frozen=True)
class FileLocations:
    """The locations of one instance's files.

    `jobs` is the parent of all job directories, and `name` is this job's directory name. `mounts` holds the files that
    a container mounts. `record` lists the files written to the job directory, which outlives the instance, so that
    files dropped from the spec can be removed. `account` is the owner of the job directory, if the job has one.
    """

    jobs: Path
    name: str
    mounts: Path
    record: Path
    account: Account | None = None

    @property
    def secret_owner(self) -> int:
        return -1 if self.account is None else self.account.uid

    @contextmanager
    def open(self, path: str) -> Iterator[int]:
        """Open a directory in the job directory, creating it if needed. The block runs as the job's owner."""
        with acting_as(self.account):
            handle = open_directory(self.jobs, self.name, path, FIELD)
            try:
                yield handle
            finally:
                os.close(handle)

    @property
    def unpacked(self) -> Path:
        """Like `record`, for the entries of blobs."""
        return self.record.with_suffix(UNPACKED_SUFFIX)


def write(
    files: Sequence[JobFile], directories: FileLocations, open_memory: Callable[[], Path], user: str | None = None
) -> Mapping[str, str]:
    """Write an instance's files before it starts, and return its mounts, keyed by container path and mode.

    `open_memory` returns the directory for secrets. `user` is the container's user, or None for a plain process.

    Raises InvalidSpec if a path escapes the job directory, JobRejected if a path is obstructed, and OSError.
    """
    mounts = {}
    with _recorded(files, directories):
        for file in files:
            if file.secret:
                secret_path = _write_secret(file, open_memory(), user, directories.secret_owner)
                if user is not None:
                    mounts[_mount_target(file)] = str(secret_path)
                if not file.path.startswith("/"):
                    _put(directories, file.path, "" if user is not None else secret_path)
            elif file.path.startswith("/"):
                mounts[_mount_target(file)] = str(_write_in_place(file, directories.mounts))
            else:
                _put(directories, file.path, file.text)
    return mounts


def rewrite(
    files: Sequence[JobFile], directories: FileLocations, open_memory: Callable[[], Path], *, is_container: bool
) -> None:
    """Rewrite a running instance's files. A secret without text is unchanged. Raises the same errors as `write`."""
    with _recorded(files, directories):
        for file in files:
            if file.secret and file.text:
                path = open_memory() / mount_name(file)
                _rewrite_secret(file, path, directories.secret_owner, is_mounted=is_container)
                if not is_container:
                    _put(directories, file.path, path)
            elif file.path.startswith("/") and not file.secret:
                _write_in_place(file, directories.mounts)
            elif not file.secret:
                _put(directories, file.path, file.text)


def _rewrite_secret(file: JobFile, path: Path, owner: int, *, is_mounted: bool) -> None:
    if is_mounted:  # the container would not see a replacement
        mode = path.stat().st_mode
        path.chmod(mode | PRIVATE_FILE)
        path.write_text(file.text, encoding="utf-8")
        path.chmod(mode)
    else:
        (new := path.with_name(TEMP_NAME)).unlink(missing_ok=True)
        create_file(new, [file.text.encode()], SECRET_MODE, owner=owner)
        new.replace(path)


def remove_dropped(files: Sequence[JobFile], directories: FileLocations) -> None:
    """Remove the files that the job no longer declares. A blob may then provide the same paths."""
    with _recorded(files, directories):
        pass


def secrets_to_mask(secrets: Mapping[str, str], files: Iterable[JobFile]) -> Mapping[str, str]:
    """Return all secrets to mask in a job's log, keyed by variable name or file path."""
    return {**secrets, **{file.path: file.text for file in files if file.secret and file.mask}}


def _mount_target(file: JobFile) -> str:
    path = file.path if file.path.startswith("/") else f"{JOB_DIRECTORY}/{file.path}"
    return f"{path}:ro" if file.read_only else path


@contextmanager
def _recorded(files: Sequence[JobFile], directories: FileLocations) -> Iterator[None]:
    """Record the file list before writing, and afterwards remove the files that the job no longer declares."""
    record = read_json(directories.record) or {"paths": []}
    previous, paths = set(record["paths"]), {file.path for file in files if not file.path.startswith("/")}
    with reporting_full_disk():
        if paths - previous:
            directories.record.parent.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
            replace_json(directories.record, {"paths": sorted(paths | previous)})
        yield
        if previous - paths:
            for path in previous - paths:
                _remove(directories, path)
            replace_json(directories.record, {"paths": sorted(paths)})


@contextmanager
def reporting_full_disk() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise (OSError(error.errno, NO_SPACE) if error.errno in DISK_FULL_ERRNOS else error) from error


def _put(directories: FileLocations, path: str, content: str | Path) -> None:
    """Write a text file to the job directory, or a symlink if given a Path."""
    with _parent(directories, path) as (parent, _):
        replace_entry(parent, path, str(content) if isinstance(content, Path) else [content.encode()], MODE)


def replace_entry(parent: int, path: str, content: Iterable[bytes] | str, mode: int) -> None:
    """Atomically replace `path`, whose directory is `parent`, with a file, or with a symlink if given a string."""
    with suppress(FileNotFoundError):
        os.unlink(TEMP_NAME, dir_fd=parent)
    try:
        if isinstance(content, str):
            os.symlink(content, TEMP_NAME, dir_fd=parent)
        else:
            create_file(TEMP_NAME, content, mode, parent=parent)
        os.rename(TEMP_NAME, path.rpartition("/")[2], src_dir_fd=parent, dst_dir_fd=parent)
    except OSError as error:
        with suppress(OSError):
            os.unlink(TEMP_NAME, dir_fd=parent)
        if isinstance(error, IsADirectoryError):
            raise JobRejected(NO_PROGRAM, f'{FIELD}: "{path}" is a directory on this node') from error
        raise


def _remove(directories: FileLocations, path: str) -> None:
    with suppress(OSError, JobRejected), _parent(directories, path) as (parent, name):
        os.unlink(name, dir_fd=parent)


@contextmanager
def _parent(directories: FileLocations, path: str) -> Iterator[tuple[int, str]]:
    """Yield a descriptor of the file's parent directory, and the file's name."""
    parent_path, _, name = path.rpartition("/")
    with directories.open(parent_path) as handle:
        yield handle, name


def _write_in_place(file: JobFile, mounts_dir: Path) -> Path:
    """Overwrite a mounted file in place, because the container would not see a replacement.

    Space is allocated first, so the old content survives if the disk is full.
    """
    mounts_dir.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
    path, data = mounts_dir / mount_name(file), file.text.encode()
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE), "wb") as opened:
        os.fchmod(opened.fileno(), MODE)
        if data:
            os.posix_fallocate(opened.fileno(), 0, len(data))
        opened.write(data)
        opened.truncate()
    return path


def _write_secret(file: JobFile, memory: Path, user: str | None, owner: int) -> Path:
    path, content = memory / mount_name(file), [file.text.encode()]
    path.unlink(missing_ok=True)
    uid = (user or "0").partition(":")[0]
    if user is not None and file.read_only:  # the image may switch to another user
        create_file(path, content, MOUNTED_SECRET_MODE)
    elif uid == "0":
        create_file(path, content, SECRET_MODE, owner=owner)
    elif uid.isdecimal() and os.getuid() == 0:
        create_file(path, content, SECRET_MODE, owner=int(uid))
    else:
        create_file(path, content, MOUNTED_SECRET_MODE)
    return path


def mount_name(file: JobFile) -> str:
    return hashlib.sha256(file.path.encode()).hexdigest()[:32]
