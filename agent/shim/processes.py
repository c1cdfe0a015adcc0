"""Finds and signals a job's processes, and defines the messages that explain why a job was stopped.

Like every module that the shim imports, this one uses only the standard library. Older releases derive the exit cause
from these messages, so their prefixes must match LEGACY_REASONS in resources/records/exits.py.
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
"""The environment variable that holds the instance ID. All of a job's processes inherit it."""


class ProcessStat(NamedTuple):
    """Fields of /proc/PID/stat. `start_time`, in clock ticks since boot, guards against PID reuse."""

    state: str
    parent: int
    session: int
    start_time: int


def boottime() -> float:
    """Return the seconds since boot, including time spent suspended, which must count toward the fencing timeout."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def boot_id() -> str:
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return file.read().strip()


def stat(pid: int) -> ProcessStat | None:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rsplit(b")", 1)[1].split()
        return ProcessStat(fields[0].decode(), int(fields[1]), int(fields[3]), int(fields[19]))
    except (OSError, IndexError):
        return None


def start_time(pid: int) -> int | None:
    process = stat(pid)
    return None if process is None else process.start_time


def is_running(pid: int, started: int) -> bool:
    """Return True if the process with this PID and start time is running and is not a zombie."""
    process = stat(pid)
    return process is not None and process.start_time == started and process.state not in "ZX"


def exists(pid: int) -> bool:
    """Return True if the PID exists. Meant for a job's main process, which its shim reaps immediately.

    Unlike `is_running`, this is also True if only the main thread has exited, or if /proc hides a setuid program.
    """
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True


def marker(instance: str) -> bytes:
    """Return the environment entry that identifies an instance's processes, unless they clear it."""
    return MARK + os.fsencode(instance)


def has_marker(pid: int, mark: bytes) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return mark in file.read().split(b"\0")
    except OSError:
        return False


def find_job_processes(mark: bytes, *, session: int | None = None, root: int | None = None) -> list[int]:
    """Return a job's running processes: those that have its marker, are in its session, or descend from `root`.

    `root` is the PID of the job's shim. The result excludes both the shim and the calling process.
    """
    processes = {int(name): process for name in os.listdir("/proc") if name.isdigit() and (process := stat(int(name)))}
    return [
        pid
        for pid, process in processes.items()
        if process.state not in "ZX"
        and pid not in (root, os.getpid())
        and (
            process.session == session
            or has_marker(pid, mark)
            or (root is not None and _descends(pid, root, processes))
        )
    ]


def _descends(pid: int, root: int, processes: dict[int, ProcessStat]) -> bool:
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
    return f"it left {count} process{'es' * (count != 1)} running in the background, which rmctl stopped"


def shim_failed(error: str) -> str:
    return f"internal error in rmctl's shim: {error}"


def never_ready(grace_seconds: float, detail: str) -> str:
    return f"not ready within {grace_seconds:g} s" + (f": {detail}" if detail else "")


def not_alive(detail: str) -> str:
    return f"no longer alive: {detail}"
