"""Measures GPU utilization and memory with NVML, per device and per process."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
MILLI_PER_PERCENT = 10
FILLED_FRACTION = 0.1
"""Outside processes with less of a GPU's memory, such as an idle CUDA context, hinder no job."""


class GpuUsage(NamedTuple):
    """Utilization in thousandths of a GPU, and memory in bytes. Each is None if the driver does not report it."""

    milli: int | None = None
    memory_bytes: int | None = None


class GpuMeter:
    """Measures devices through an initialized `pynvml` module. Its calls block for as long as the driver does."""

    def __init__(self, library: Any) -> None:
        self._library = library
        self._sampled_until: dict[str, int] = {}
        """For each device, the driver's timestamp of the latest process sample that has been used."""
        self._outsiders: dict[str, set[int]] = {}
        """For each device, the processes on it that belong to none of its holders."""
        self._filled: set[str] = set()
        self.devices: Collection[str] = ()
        """The UUIDs of all devices."""
        self.in_foreign_use: frozenset[str] = frozenset()
        """The devices that outside processes were filling in the last two samples."""
        self.idle: set[tuple[str, str]] = set()
        """Each instance and device without any utilization in the last sample."""

    def measure(self, holders: Mapping[str, Mapping[str, Collection[int]]]) -> dict[str, GpuUsage]:
        """Return each instance's usage. `holders` maps a device's UUID to the PIDs of each instance that holds it.

        An instance that has a device to itself is charged for all of it, which needs no per-process support.
        """
        parts: dict[str, list[GpuUsage]] = {}
        idle = set()
        filled = set()
        for device in dict.fromkeys((*holders, *self.devices)):
            instances = holders.get(device, {})
            handle = self._call(self._library.nvmlDeviceGetHandleByUUID, device)
            if handle is None:
                continue
            if self._track_outsiders(device, handle, set[int]().union(*instances.values()), is_held=bool(instances)):
                filled.add(device)
            if not instances:
                continue
            is_shared = len(instances) > 1 or device in filled
            shares = self._split(device, handle, instances.values()) if is_shared else [self._whole(handle)]
            for instance, share in zip(instances, shares, strict=True):
                parts.setdefault(instance, []).append(share)
                if share.milli == 0:
                    idle.add((instance, device))
        self.in_foreign_use = frozenset(filled & self._filled)
        self._filled = filled
        self.idle = idle
        return {instance: GpuUsage(*map(_total, zip(*shares, strict=True))) for instance, shares in parts.items()}

    def _track_outsiders(self, device: str, handle: Any, own: set[int], *, is_held: bool) -> bool:
        """Return True if outside processes are filling the device.

        A job's process need not descend from it, as with `exec`, and the driver's PIDs may be from another namespace.
        On a held device, a process is therefore an outsider only if it was there first, or is in another cgroup.
        """
        running = self._call(self._library.nvmlDeviceGetComputeRunningProcesses, handle) or ()
        outsiders = {process.pid for process in running} - own
        if is_held and outsiders:
            earlier = self._outsiders.get(device, set())
            cgroups = {None, *map(_read_cgroup, own)}
            outsiders = {pid for pid in outsiders if pid in earlier or (own and _read_cgroup(pid) not in cgroups)}
        self._outsiders[device] = outsiders
        used = sum(process.usedGpuMemory or 0 for process in running if process.pid in outsiders)
        memory = self._call(self._library.nvmlDeviceGetMemoryInfo, handle) if used else None
        return memory is not None and bool(used >= FILLED_FRACTION * memory.total)

    def _whole(self, handle: Any) -> GpuUsage:
        rates = self._call(self._library.nvmlDeviceGetUtilizationRates, handle)
        memory = self._call(self._library.nvmlDeviceGetMemoryInfo, handle)
        return GpuUsage(
            None if rates is None else rates.gpu * MILLI_PER_PERCENT, None if memory is None else memory.used
        )

    def _split(self, device: str, handle: Any, instances: Iterable[Collection[int]]) -> list[GpuUsage]:
        processes = self._call(self._library.nvmlDeviceGetComputeRunningProcesses, handle)
        memory = None if processes is None else {process.pid: process.usedGpuMemory or 0 for process in processes}
        utilization = self._utilization_by_process(device, handle)
        return [GpuUsage(_share(utilization, pids), _share(memory, pids)) for pids in instances]

    def _utilization_by_process(self, device: str, handle: Any) -> dict[int, int] | None:
        try:
            samples = self._library.nvmlDeviceGetProcessUtilization(handle, self._sampled_until.get(device, 0))
        except self._library.NVMLError as error:
            return {} if error.value == self._library.NVML_ERROR_NOT_FOUND else None  # not found: the GPU was idle
        latest = {}
        for sample in sorted(samples, key=lambda sample: sample.timeStamp):
            latest[sample.pid] = sample.smUtil * MILLI_PER_PERCENT
            self._sampled_until[device] = sample.timeStamp
        return latest

    def _call(self, function: Callable[..., T], *arguments: object) -> T | None:
        try:
            return function(*arguments)
        except self._library.NVMLError:
            return None


def _read_cgroup(pid: int) -> bytes | None:
    try:
        return Path(f"/proc/{pid}/cgroup").read_bytes()
    except OSError:
        return None


def _share(by_process: Mapping[int, int] | None, pids: Collection[int]) -> int | None:
    return None if by_process is None else sum(by_process.get(pid, 0) for pid in pids)


def _total(values: Iterable[int | None]) -> int | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None
