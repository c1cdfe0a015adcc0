"""CPU topology discovery, and formatting of the kernel's CPU list notation."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

SYSFS = Path("/sys/devices/system/cpu")


class Cpu(NamedTuple):
    """A logical CPU. Hyperthreads of the same physical core share a `core` value."""

    id: int
    core: str
    numa_node: str


def list_allowed_cpus() -> tuple[Cpu, ...]:
    """Return the CPUs in the agent's affinity mask, which also reflects its cpuset."""
    return read_topology(os.sched_getaffinity(0))


def read_topology(ids: Iterable[int], sysfs: Path = SYSFS) -> tuple[Cpu, ...]:
    """Read the CPU topology from sysfs. If it is missing, as in some sandboxes, treat each CPU as a separate core."""
    return tuple(_read_cpu(cpu, sysfs / f"cpu{cpu}") for cpu in sorted(ids))


def _read_cpu(cpu: int, directory: Path) -> Cpu:
    try:
        core = (directory / "topology/thread_siblings_list").read_text(encoding="ascii").strip()
        return Cpu(cpu, core, next((link.name for link in directory.glob("node[0-9]*")), ""))
    except OSError:
        return Cpu(cpu, str(cpu), "")


def format_cpu_list(ids: Iterable[int]) -> str:
    """Format a CPU list such as `0-2,8`, as accepted by cpusets and `taskset -c`."""
    runs = ([cpu for _, cpu in run] for _, run in groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
