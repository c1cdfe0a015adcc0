"""Enforces memory and CPU limits with cgroups.

A shim runs in a leaf of a delegated cgroup, the root. A job that requests memory or cores gets a sibling of that leaf,
so an OOM kill spares the shim. Like every module that the shim imports, this uses only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import suppress

SHIM_LEAF = "shims"
AGENT_LEAF = "agent"
"""The agent's own leaf, from `DelegateSubgroup=`. Shims run there if the agent has no launcher."""
HIERARCHY = "/sys/fs/cgroup"
PROC = "/proc"
MIB = 1024 * 1024


def cgroup_of(pid: int) -> str:
    """Return the path of a process's cgroup in the v2 hierarchy, or an empty string."""
    try:
        with open(f"{PROC}/{pid}/cgroup", "rb") as file:
            return next((HIERARCHY + os.fsdecode(line[3:].strip()) for line in file if line.startswith(b"0::")), "")
    except OSError:
        return ""


def root_of(pid: int) -> str:
    """Return the root in whose leaf a process runs, or an empty string."""
    root, leaf = os.path.split(cgroup_of(pid))
    return root if leaf in (SHIM_LEAF, AGENT_LEAF) else ""


def enter_leaf(unit: str) -> None:
    """Move this process from its unit's cgroup into a leaf: a cgroup with processes cannot enable controllers."""
    if (root := cgroup_of(os.getpid())).endswith(f"/{unit}"):
        with suppress(OSError):
            os.mkdir(leaf := os.path.join(root, SHIM_LEAF))
            enter(leaf)


def enable_memory(root: str) -> None:
    """Enable memory limits for a root's children. Raises OSError."""
    _write(root, "cgroup.subtree_control", "+memory")


def create(root: str, instance: str, memory_mib: int, cpu_list: str = "") -> str:
    """Create an instance's cgroup and return its path, or an empty string if the job will run without a cgroup."""
    if not root or not (memory_mib or cpu_list):
        return ""
    path = _path_of(root, instance)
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


def find(shim_pid: int, instance: str) -> str:
    """Return the path that a running instance's cgroup has if it exists, or an empty string if it cannot have one."""
    return _path_of(root_of(shim_pid), instance)


def _path_of(root: str, instance: str) -> str:
    return root and os.path.join(root, f"job-{instance}")


def enter(path: str) -> None:
    """Move the calling process into a cgroup. On failure, the process continues without limits."""
    with suppress(OSError):
        move(0, path)


def move(pid: int, path: str) -> None:
    """Move a process into a cgroup. 0 is the calling process. Raises OSError."""
    _write(path, "cgroup.procs", str(pid))


def list_members(root: str) -> list[int]:
    """Return the processes in a root's children."""
    members: list[int] = []
    for name in os.listdir(root):
        with suppress(OSError), open(os.path.join(root, name, "cgroup.procs"), "rb") as file:
            members += map(int, file)
    return members


def kill(root: str) -> None:
    """Kill all processes in and below a cgroup. Raises OSError."""
    _write(root, "cgroup.kill", "1")


def count_oom_kills(path: str) -> int:
    try:
        with open(os.path.join(path, "memory.events"), encoding="ascii") as file:
            return int(dict(line.split() for line in file).get("oom_kill", 0))
    except (OSError, ValueError):
        return 0


def oom_reason(path: str, earlier_kills: int = 0) -> str | None:
    """Return the exit reason if the cgroup was OOM-killed since it had `earlier_kills`, or None."""
    if count_oom_kills(path) <= earlier_kills:
        return None
    try:
        with open(os.path.join(path, "memory.max"), encoding="ascii") as file:
            limit_mib = int(file.read()) // MIB
    except (OSError, ValueError):
        return None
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
