"""The files that let a server's runners be killed without it: a mark per runner, and the server's lease deadline."""

from __future__ import annotations

import os
import secrets  # noqa: TID251  a mark must be unique among the machine's processes
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import structlog

from rmctl.controllers.definitions.ipc.guard import LEASE_BYTES, boottime, find_marked, kill_all

log = structlog.get_logger("rmctl.runner")
MARK_PREFIX = "mark-"
MARKS = range(1 << 62, (1 << 63) - 1)
"""Far above any limit that an administrator would set, and below RLIM_INFINITY."""
LEASE_FILE = "lease"
LEASE_MARGIN_SECONDS = 1.0
"""The interval between killing the runners and the earliest takeover by another server."""


class RunnerMark:
    """A random number that all of a runner's descendants inherit. It is recorded before the runner starts."""

    def __init__(self, directory: Path | None) -> None:
        self.value = MARKS.start + secrets.randbelow(len(MARKS))
        self._file = None if directory is None else directory / f"{MARK_PREFIX}{self.value}"
        if self._file is not None:
            with suppress(OSError):  # the guard does not need the file, so a full disk must not stop reconciles
                self._file.parent.mkdir(mode=0o700, exist_ok=True)
                self._file.touch()

    def forget(self) -> None:
        if self._file is not None:
            self._file.unlink(missing_ok=True)


def kill_marked(mark: int) -> bool:
    """Kill the processes that have this mark, and wait for them to exit. Return True if there were any."""
    return mark in MARKS and kill_all(partial(find_marked, mark))


def reap(directory: Path) -> int:
    """Kill what a crashed server's runners left running, and return the number of such runners.

    The caller must hold the data directory lock.
    """
    stopped = 0
    for file in sorted(directory.glob("*")):
        with suppress(psutil.Error, OSError, ValueError):
            if _kill_recorded(file):
                log.warning("killed an orphaned runner from a previous server", record=file.name)
                stopped += 1
        file.unlink(missing_ok=True)
    return stopped


def _kill_recorded(file: Path) -> bool:
    if file.name.startswith(MARK_PREFIX):
        return kill_marked(int(file.name.removeprefix(MARK_PREFIX)))
    pid = int(file.name)  # 0.2.0 recorded a runner's pid and start time
    if is_runner := psutil.Process(pid).create_time() == float(file.read_text()):
        os.killpg(pid, signal.SIGKILL)
    return is_runner


def publish_lease(directory: Path, remaining_seconds: Callable[[], float]) -> None:
    """Tell the guards when the server's lease expires. The file is written in place, since they keep it open."""
    deadline = boottime() + remaining_seconds() - LEASE_MARGIN_SECONDS  # in this order, a pause only shortens it
    directory.mkdir(mode=0o700, exist_ok=True)
    descriptor = os.open(directory / LEASE_FILE, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.pwrite(descriptor, int(max(deadline, 0.0) * 1000).to_bytes(LEASE_BYTES, "little"), 0)
    finally:
        os.close(descriptor)


def find_lease_file(directory: Path | None) -> Path | None:
    """Return None if the server holds no lease, because it does not share its store."""
    return file if directory is not None and (file := directory / LEASE_FILE).exists() else None
