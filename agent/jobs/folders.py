"""The folders of an instance: one for the files that agent and shim share, one in which its job runs."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
import stat
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import structlog

from rmctl.agent.errors import InvalidSpec, Refusal
from rmctl.agent.shim.files import PRIVATE_FILE, PRIVATE_FOLDER, read_json, replace_json
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import NO_PROGRAM
from rmctl.resources.records.exits import CAUSES, ExitCause

OPEN = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
MOUNT_ESCAPE = re.compile(rb"\\([0-7]{3})")

log = structlog.get_logger()


@dataclass(frozen=True)
class JobFile:
    """The job's main process: `started` in seconds since boot, `at` by the wall clock."""

    pid: int
    start_time: int
    at: float
    started: float


@dataclass(frozen=True)
class ShimFile:
    pid: int
    start_time: int
    boot_id: str


@dataclass(frozen=True)
class ExitFile:
    code: int | None
    signal: int | None
    at: float
    ran_seconds: float
    reason: str
    cause: ExitCause | None = None
    """None if an older shim or agent has recorded only a reason."""


class Folder:
    """The files of one instance. The last part of `path` is its id."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @property
    def container(self) -> Path:
        """Written once the container of the instance runs, if it has one."""
        return self.path / "container.json"

    @property
    def reason(self) -> Path:
        """Written if the exit code of a container does not say why it has ended."""
        return self.path / "reason.json"

    def create(self, order: Document) -> None:
        self.path.mkdir(mode=PRIVATE_FOLDER, parents=True, exist_ok=True)
        replace_json(self.path / "instance.json", order)

    def order(self) -> Document | None:
        return read_json(self.path / "instance.json")

    def shim(self) -> ShimFile | None:
        found = read_json(self.path / "shim.json")
        return None if found is None else ShimFile(**found)

    def job(self) -> JobFile | None:
        found = read_json(self.path / "job.json")
        return None if found is None else JobFile(**found)

    def exit(self) -> ExitFile | None:
        found = read_json(self.path / "exit.json")
        if found is None:
            return None
        return ExitFile(**found, cause=self._cause_in("cause.json") if found["reason"] else "exited")

    def set_exit(self, end: ExitFile) -> None:
        record = asdict(end)
        replace_json(self.path / "cause.json", {"cause": record.pop("cause"), "reason": end.reason})
        replace_json(self.path / "exit.json", record)

    def ask_to_stop(self, cause: ExitCause, reason: str, grace: float) -> None:
        replace_json(self.path / "stop.json", {"cause": cause, "reason": reason, "grace": grace})

    def recorded_cause(self) -> ExitCause | None:
        """Why the instance was ending, for when its shim did not live to record the exit."""
        cause = self._cause_in("cause.json") or self._cause_in("stop.json")
        return None if cause == "exited" else cause

    def _cause_in(self, name: str) -> ExitCause | None:
        return CAUSES.get((read_json(self.path / name) or {}).get("cause", ""))

    @property
    def stop_asked(self) -> bool:
        return (self.path / "stop.json").exists()

    def ready_at(self) -> float | None:
        found = read_json(self.path / "ready.json")
        return None if found is None else float(found["at"])

    def set_ready(self, at: float) -> None:
        replace_json(self.path / "ready.json", {"at": at})

    def handover(self) -> Document | None:
        """How far the moves of this instance are. Only jobs that hand over have it."""
        return read_json(self.path / "handover.json")

    def set_handover(self, progress: Document) -> None:
        replace_json(self.path / "handover.json", progress)

    @property
    def end_acknowledged(self) -> bool:
        """Whether the server has stored how this instance ended."""
        return (self.path / "told").exists()

    def set_end_acknowledged(self) -> None:
        self._touch("told")

    @property
    def output_acknowledged(self) -> bool:
        """Whether the server has stored the last output of this instance."""
        return (self.path / "output-told").exists()

    def set_output_acknowledged(self) -> None:
        self._touch("output-told")

    def _touch(self, name: str) -> None:
        """On a full disk the mark is missing, and the server acknowledges the same again after the next Hello."""
        if self.path.exists():
            with suppress(OSError):
                (self.path / name).touch(PRIVATE_FILE)

    def lock(self) -> int | None:
        """Lock the folder and return the descriptor of the lock, or None if a shim or a start holds it."""
        handle = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(handle)
            return None
        return handle

    def has_living_shim(self) -> bool:
        """Whether a shim runs. It is known by its lock, since its pid could have been reused."""
        handle = self.lock()
        if handle is None:
            return True
        os.close(handle)
        return False

    def remove(self) -> None:
        remove_or_log(self.path)


def open_folder(jobs: Path, name: str, path: str, field: str = "workingDir") -> int:
    """Open the folder `path` below the job's folder, creating both if needed. The caller closes the descriptor.

    Raises InvalidSpec for a path that leads out of the job's folder, and Refusal if a file or a symbolic link on this
    node is in the way. The message names the field of the job.
    """
    steps = [step for step in path.split("/") if step not in ("", ".")]
    if path.startswith(("/", "~")) or ".." in steps or "\0" in path:
        raise InvalidSpec(f"{field}: must stay inside the job directory")
    jobs.mkdir(mode=PRIVATE_FOLDER, parents=True, exist_ok=True)
    handle = os.open(jobs, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    for step in (name, *steps):
        try:
            below = _enter(handle, step)
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.ENOTDIR):
                problem = f'{field}: "{step}" is not a folder inside the job directory'
                raise Refusal(NO_PROGRAM, problem) from error
            if error.errno == errno.ENAMETOOLONG:
                raise InvalidSpec(f"{field}: a name in it is too long") from error
            raise
        finally:
            os.close(handle)
        handle = below
    return handle


def _enter(folder: int, step: str) -> int:
    with suppress(FileExistsError):
        os.mkdir(step, PRIVATE_FOLDER, dir_fd=folder)
    return os.open(step, OPEN, dir_fd=folder)


def remove_or_log(path: Path) -> None:
    """Remove a directory of the agent's own, where a failure must not stop the caller."""
    try:
        remove_tree(path)
    except OSError as error:
        log.error("cannot remove a directory", path=str(path), reason=str(error))


def remove_tree(path: Path) -> None:
    """Remove a path, if it exists, with everything below it. It follows no symbolic link and enters no mount.

    Raises OSError; PermissionError means that only files of other users are left.
    """
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
        return
    if (mount := _find_mount(path)) is not None:
        raise OSError(errno.EBUSY, f"a file system is mounted at {mount}; unmount it")
    try:
        shutil.rmtree(path, ignore_errors=True)
        if path.exists():
            _make_writable(path)
            shutil.rmtree(path, ignore_errors=True)
        if path.exists():
            shutil.rmtree(path)  # raises the first error
    except RecursionError as error:
        raise OSError(errno.ELOOP, "its directories are nested too deeply") from error


def _find_mount(path: Path) -> Path | None:
    prefix = os.fsencode(path.resolve()) + b"/"
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        mount = MOUNT_ESCAPE.sub(lambda digits: bytes([int(digits[1], 8)]), line.split(b" ")[4])
        if (mount + b"/").startswith(prefix):
            return Path(os.fsdecode(mount))
    return None


def _make_writable(path: Path) -> None:
    """Programs leave read-only directories behind, such as Go's module cache."""
    with suppress(OSError):
        path.chmod(stat.S_IRWXU)
    for parent, directories, _ in os.walk(path):
        for directory in (Path(parent, name) for name in directories):
            with suppress(OSError):
                if not directory.is_symlink():
                    directory.chmod(stat.S_IRWXU)
