"""The logical CPUs that the agent may use, and the kernel's notation for sets of them."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

SYSFS = Path("/sys/devices/system/cpu")


class Cpu(NamedTuple):
    """A logical CPU. `core` is the same for the hyperthreads of a physical core."""

    id: int
    core: str
    numa_node: str


def list_allowed_cpus() -> tuple[Cpu, ...]:
    """The CPUs in the agent's affinity mask, which reflects its cpuset too."""
    return read_topology(os.sched_getaffinity(0))


def read_topology(ids: Iterable[int], sysfs: Path = SYSFS) -> tuple[Cpu, ...]:
    """Where sysfs has no topology, as in some sandboxes, each CPU is a core of its own."""
    return tuple(_read_cpu(cpu, sysfs / f"cpu{cpu}") for cpu in sorted(ids))


def _read_cpu(cpu: int, directory: Path) -> Cpu:
    try:
        core = (directory / "topology/thread_siblings_list").read_text(encoding="ascii").strip()
        return Cpu(cpu, core, next((link.name for link in directory.glob("node[0-9]*")), ""))
    except OSError:
        return Cpu(cpu, str(cpu), "")


def format_cpu_list(ids: Iterable[int]) -> str:
    """For example `0-2,8`, as cpusets and `taskset -c` take it."""
    runs = ([cpu for _, cpu in run] for _, run in groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
