"""Finds and signals the processes of a job, and words the reasons for which one is stopped.

Uses only the standard library, as everything that the shim imports.
"""

from __future__ import annotations

import os
import time
from typing import NamedTuple

STOPPED = "stopped as asked"
SUPERSEDED = "a newer instance took over"
FENCED = "cut off from the server"
SHIM_LOST = "its shim was killed"
RESTARTED = "node restarted"
MARK = b"RM_INSTANCE="
"""The environment variable with the id of its instance, which all processes of a job inherit."""


class Stat(NamedTuple):
    """A process in /proc. `start_time`, in clock ticks since boot, distinguishes it from others with the same pid."""

    state: str
    parent: int
    session: int
    start_time: int


def boottime() -> float:
    """Seconds since boot, including suspended time, which also counts for a fence."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def boot_id() -> str:
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return file.read().strip()


def stat(pid: int) -> Stat | None:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rsplit(b")", 1)[1].split()
        return Stat(fields[0].decode(), int(fields[1]), int(fields[3]), int(fields[19]))
    except (OSError, IndexError):
        return None


def start_time(pid: int) -> int | None:
    found = stat(pid)
    return None if found is None else found.start_time


def lives(pid: int, started: int) -> bool:
    """Whether the process with this pid and start time runs, and is not a zombie."""
    found = stat(pid)
    return found is not None and found.start_time == started and found.state not in "ZX"


def exists(pid: int) -> bool:
    """For a job's main process, which its shim reaps immediately.

    Unlike `lives`, it is also true if only the main thread has exited, or if /proc hides a setuid program.
    """
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True


def marker(instance: str) -> bytes:
    """The variable in the environment of an instance's processes, unless they clear it."""
    return MARK + os.fsencode(instance)


def carries(pid: int, mark: bytes) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return mark in file.read().split(b"\0")
    except OSError:
        return False


def members(mark: bytes, *, session: int | None = None, root: int | None = None) -> list[int]:
    """The running processes of a job: those with its mark, in its session, or descended from its shim `root`.

    Neither `root` nor the caller is included.
    """
    processes = {int(name): found for name in os.listdir("/proc") if name.isdigit() and (found := stat(int(name)))}
    return [
        pid
        for pid, found in processes.items()
        if found.state not in "ZX"
        and pid not in (root, os.getpid())
        and (found.session == session or carries(pid, mark) or (root is not None and _descends(pid, root, processes)))
    ]


def _descends(pid: int, root: int, processes: dict[int, Stat]) -> bool:
    seen: set[int] = set()
    while pid in processes and pid not in seen:
        seen.add(pid)
        pid = processes[pid].parent
        if pid == root:
            return True
    return False


def signal_each(pids: list[int], number: int) -> None:
    for pid in pids:
        try:
            os.kill(pid, number)
        except (ProcessLookupError, PermissionError):
            continue


def stopped_in_background(count: int) -> str:
    return f"it left {count} process{'es' * (count != 1)} in the background, which rmctl stopped"


def shim_failed(error: str) -> str:
    return f"internal error in rmctl's shim: {error}"


def never_ready(grace_seconds: float, detail: str) -> str:
    return f"not ready within {grace_seconds:g} s" + (f": {detail}" if detail else "")


def not_alive(detail: str) -> str:
    return f"no longer alive: {detail}"
