"""Finds and stops orphans: instances that are still running after their agent's data directory was lost."""

from __future__ import annotations

import os
import signal
from collections.abc import Collection
from pathlib import Path

from anyio import sleep, to_thread

from rmctl.agent.shim.processes import MARK, boottime, find_job_processes, marker, signal_each
from rmctl.agent.start_request import StartRequest

SHIM_MODULE = b"rmctl.agent.shim.main"
SCAN_SECONDS = 0.05


def find_instances() -> dict[str, int | None]:
    """Map each running instance to its shim's PID, or to None if it has no shim.

    This covers all of this user's instances on the machine, whichever agent started them.
    A job that clears its environment can only be found through its shim.
    """
    instances: dict[str, int | None] = {}
    for pid in (int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()):
        command = _read_proc_list(pid, "cmdline")
        if any(SHIM_MODULE in argument for argument in command):
            instances[Path(os.fsdecode(command[-1])).name] = pid
        for variable in _read_proc_list(pid, "environ"):
            if variable.startswith(MARK):
                instances.setdefault(os.fsdecode(variable.removeprefix(MARK)), None)
    return instances


def _read_proc_list(pid: int, name: str) -> list[bytes]:
    """Read a null-separated list from /proc. It is empty if the process has exited or belongs to another user."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().rstrip(b"\0").split(b"\0")
    except OSError:
        return []


async def stop_orphans(instances: Collection[str]) -> None:
    """Stop all processes of these instances. Their grace periods are unknown, so the default is used."""
    kill_at = boottime() + StartRequest.stop_grace_seconds
    signalled: set[int] = set()
    while remaining := await to_thread.run_sync(_find_processes, instances):
        if boottime() >= kill_at:
            signal_each(remaining, signal.SIGKILL)
        else:
            signal_each([pid for pid in remaining if pid not in signalled], signal.SIGTERM)
            signalled.update(remaining)
        await sleep(SCAN_SECONDS)


def _find_processes(instances: Collection[str]) -> list[int]:
    """Return the instances' processes, excluding the shims, which exit once their jobs have."""
    running = find_instances()
    return [
        pid
        for instance in instances
        if instance in running
        for pid in find_job_processes(marker(instance), root=running[instance])
    ]
