"""Enforces memory and CPU limits with cgroups, if a cgroup is delegated to the agent.

A systemd unit delegates one with `Delegate=yes` and `DelegateSubgroup=agent`. Each job that requests memory or cores
then gets a sibling of the agent's cgroup. Like every module that the shim imports, this uses only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import suppress

AGENT_CGROUP = "agent"
"""The name of the agent's own cgroup."""
HIERARCHY = "/sys/fs/cgroup"
MIB = 1024 * 1024


def delegated_root(own: str = "/proc/self/cgroup", hierarchy: str = HIERARCHY) -> str:
    """Return the cgroup under which the agent can create memory-limited cgroups, or an empty string."""
    try:
        with open(own, encoding="ascii") as file:
            path = next((line[3:].strip() for line in file if line.startswith("0::")), "")
        parent, name = os.path.split(path)
        if name != AGENT_CGROUP:
            return ""
        root = hierarchy + parent
        with open(os.path.join(root, "cgroup.controllers"), encoding="ascii") as file:
            if "memory" not in file.read().split():
                return ""
        _write(root, "cgroup.subtree_control", "+memory")
    except (OSError, UnicodeDecodeError):
        return ""
    return root


def create(root: str, instance: str, memory_mib: int, cpu_list: str = "") -> str:
    """Create an instance's cgroup and return its path, or an empty string if the job will run without a cgroup."""
    if not root or not (memory_mib or cpu_list):
        return ""
    path = path_of(root, instance)
    try:
        os.makedirs(path, exist_ok=True)
        if memory_mib:
            _write(path, "memory.oom.group", "1")
            _write(path, "memory.max", str(memory_mib * MIB))
    except OSError:
        remove(path)
        return ""
    if memory_mib and os.path.exists(os.path.join(path, "memory.swap.max")):
        _write(path, "memory.swap.max", "0")
    if cpu_list:
        with suppress(OSError):  # without the cpuset controller, the job is pinned by its affinity mask alone
            _write(root, "cgroup.subtree_control", "+cpuset")
            _write(path, "cpuset.cpus", cpu_list)
    return path


def path_of(root: str, instance: str) -> str:
    """Return the path that an instance's cgroup has if it exists, or an empty string if there are no cgroups."""
    return root and os.path.join(root, f"job-{instance}")


def enter(path: str) -> None:
    """Move the calling process into a cgroup. On failure, the process continues without limits."""
    try:
        _write(path, "cgroup.procs", "0")
    except OSError:
        return


def count_oom_kills(path: str) -> int:
    try:
        with open(os.path.join(path, "memory.events"), encoding="ascii") as file:
            return int(dict(line.split() for line in file).get("oom_kill", 0))
    except (OSError, ValueError):
        return 0


def oom_reason(path: str, earlier_kills: int = 0) -> str:
    """Return the exit reason if the cgroup was OOM-killed since it had `earlier_kills`, or an empty string."""
    if count_oom_kills(path) <= earlier_kills:
        return ""
    try:
        with open(os.path.join(path, "memory.max"), encoding="ascii") as file:
            limit_mib = int(file.read()) // MIB
    except (OSError, ValueError):
        return ""
    return f"over its {limit_mib} MiB of memory"


def sweep(root: str, alive: Container[str]) -> None:
    """Remove empty cgroups left behind by a killed agent or shim. A slot that is `alive` may just be idle."""
    try:
        names = os.listdir(root) if root else []
    except OSError:
        return
    for name in names:
        if name.startswith("job-") and name.removeprefix("job-") not in alive:
            remove(os.path.join(root, name))


def remove(path: str) -> None:
    """Remove a cgroup if it is empty."""
    try:
        os.rmdir(path)
    except OSError:
        return


def _write(path: str, name: str, text: str) -> None:
    """Write a cgroup control file. The kernel requires the whole value in a single write."""
    handle = os.open(os.path.join(path, name), os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(handle, text.encode())
    finally:
        os.close(handle)
