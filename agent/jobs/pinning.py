"""Pins each instance that requests cores to an exclusive set of logical CPUs."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from operator import attrgetter

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.hardware.cpus import Cpu, format_cpu_list
from rmctl.agent.shim.files import read_json, replace_json

FILE = "pinning.json"
"""Stored separately from the start request, because older agents cannot adopt a request with unknown fields."""
TOPOLOGY_LEVELS = (attrgetter("numa_node"), attrgetter("core"))
NO_CPUSET = "the container engine cannot use the cpuset controller; delegate it to the engine's user"
OLDER_AGENT = "an older agent started this instance; restart the job"


@dataclass(frozen=True)
class Pinning:
    """The CPUs assigned to an instance, or the reason why it is not pinned despite requesting cores."""

    cpus: tuple[int, ...] = ()
    unpinned_reason: str = ""

    @property
    def cpu_list(self) -> str:
        return format_cpu_list(self.cpus)

    @property
    def env(self) -> dict[str, str]:
        return {"RM_CPUS": self.cpu_list} if self.cpus else {}


def assign(
    cores: int, offered_cores: int, allowed: Sequence[Cpu], taken: Collection[int], numa_nodes: Collection[int] = ()
) -> Pinning:
    """Choose `cores` CPUs that are in `allowed` but not in `taken`. `offered_cores` is the node's total core count.

    As many as possible come from `numa_nodes`. An overcommitted node pins nothing, because the start order would
    otherwise decide which jobs are pinned.
    """
    if offered_cores > len(allowed):
        reason = f"the node offers {offered_cores} cores, but its agent may use only {len(allowed)}; lower --cpu"
        return Pinning(unpinned_reason=reason)
    free = [cpu for cpu in allowed if cpu.id not in taken]
    if cores > len(free):  # the agent has restarted with fewer CPUs since it prepared the instance
        return Pinning(unpinned_reason=f"only {len(free)} of the agent's CPUs were free; restart the job")
    preferred = {f"node{number}" for number in numa_nodes}
    local = [cpu for cpu in free if cpu.numa_node in preferred]
    chosen = _best_fit(local, min(cores, len(local)), TOPOLOGY_LEVELS)
    chosen += _best_fit([cpu for cpu in free if cpu.numa_node not in preferred], cores - len(chosen), TOPOLOGY_LEVELS)
    return Pinning(tuple(sorted(cpu.id for cpu in chosen)))


def _best_fit(cpus: Sequence[Cpu], count: int, levels: Sequence[Callable[[Cpu], str]]) -> list[Cpu]:
    """Choose `count` CPUs by best fit, one topology level at a time. Lower IDs win ties.

    At each level, use the smallest group with enough CPUs. If there is none, take the whole largest group and repeat.
    This keeps a job on few NUMA nodes and physical cores, and leaves whole ones free for later jobs.
    """
    if not levels:
        return list(cpus[:count])
    by_key: dict[str, list[Cpu]] = {}
    for cpu in cpus:
        by_key.setdefault(levels[0](cpu), []).append(cpu)
    groups = list(by_key.values())
    chosen: list[Cpu] = []
    while missing := count - len(chosen):
        fitting = [group for group in groups if len(group) >= missing]
        group = min(fitting, key=len) if fitting else max(groups, key=len)
        groups.remove(group)
        chosen += _best_fit(group, min(missing, len(group)), levels[1:])
    return chosen


def save(directory: InstanceDirectory, pinning: Pinning) -> None:
    """Persist an instance's pinning. Raises OSError."""
    replace_json(directory.path / FILE, asdict(pinning))


def load(directory: InstanceDirectory, cores: int) -> Pinning:
    """Load the pinning of a started instance that requested `cores` cores."""
    if not cores:
        return Pinning()
    saved = read_json(directory.path / FILE)
    if saved is None:
        return Pinning(unpinned_reason=OLDER_AGENT)
    return Pinning(tuple(saved["cpus"]), saved["unpinned_reason"])


@contextmanager
def inherited_affinity(cpus: Collection[int]) -> Iterator[None]:
    """Pin the processes that the calling thread starts in this context to `cpus`. Does nothing if `cpus` is empty.

    This relies on Linux's per-thread affinity masks, because `preexec_fn` is unsafe in a multithreaded process.
    """
    if not cpus:
        yield
        return
    previous = os.sched_getaffinity(0)
    with suppress(OSError):  # the CPUs have gone offline, or have left the agent's cpuset
        os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, previous)
