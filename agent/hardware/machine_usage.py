"""Measures the CPU, memory and disk usage of the whole machine."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

import psutil

from rmctl.api.proto import agent_pb2 as wire


class MachineMeter:
    """Remembers its own CPU times, because `psutil.cpu_percent` remembers them per thread."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._busy_seconds = self._total_seconds = 0.0
        with suppress(OSError):
            self._busy_seconds, self._total_seconds = _read_cpu_seconds()

    def measure(self) -> wire.MachineUsage:
        """A resource that cannot be read is left out."""
        usage = wire.MachineUsage()
        with suppress(OSError):
            busy, total = _read_cpu_seconds()
            if total > self._total_seconds:
                fraction = (busy - self._busy_seconds) / (total - self._total_seconds)
                usage.cpu_total_milli = 1000 * (psutil.cpu_count() or 0)
                usage.cpu_milli = round(max(fraction, 0.0) * usage.cpu_total_milli)
            self._busy_seconds, self._total_seconds = busy, total
        with suppress(OSError):
            memory = psutil.virtual_memory()
            usage.memory_bytes, usage.memory_total_bytes = max(memory.total - memory.available, 0), memory.total
        with suppress(OSError):
            disk = shutil.disk_usage(self._data)
            # As in `df`, the blocks that are reserved for root do not count.
            usage.disk_bytes, usage.disk_total_bytes = max(disk.used, 0), max(disk.used + disk.free, 0)
        return usage


def _read_cpu_seconds() -> tuple[float, float]:
    """Return the busy and the total time of all CPUs since boot."""
    times = psutil.cpu_times()
    busy = times.user + times.nice + times.system + times.irq + times.softirq + times.steal
    return busy, busy + times.idle + times.iowait
