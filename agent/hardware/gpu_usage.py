"""Measures GPU utilization and memory with NVML, per device and per process."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
MILLI_PER_PERCENT = 10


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

    def measure(self, holders: Mapping[str, Mapping[str, Collection[int]]]) -> dict[str, GpuUsage]:
        """Return each instance's usage. `holders` maps a device's UUID to the PIDs of each instance that holds it.

        An instance that has a device to itself is charged for all of it, which needs no per-process support.
        """
        parts: dict[str, list[GpuUsage]] = {}
        for device, instances in holders.items():
            handle = self._call(self._library.nvmlDeviceGetHandleByUUID, device)
            if handle is None:
                continue
            shares = self._split(device, handle, instances.values()) if len(instances) > 1 else [self._whole(handle)]
            for instance, share in zip(instances, shares, strict=True):
                parts.setdefault(instance, []).append(share)
        return {instance: GpuUsage(*map(_total, zip(*shares, strict=True))) for instance, shares in parts.items()}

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


def _share(by_process: Mapping[int, int] | None, pids: Collection[int]) -> int | None:
    return None if by_process is None else sum(by_process.get(pid, 0) for pid in pids)


def _total(values: Iterable[int | None]) -> int | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None
