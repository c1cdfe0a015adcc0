"""What a job actually uses, as measured by its agent."""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.resources.quantities import format_bytes, format_milli


@dataclass(frozen=True)
class Consumption:
    """The CPU time and peak memory of one instance, or of several."""

    cpu_seconds: float = 0.0
    peak_memory_bytes: int = 0

    def plus(self, other: Consumption) -> Consumption:
        """Combine different instances. The peak is that of the largest instance, since requests are per instance."""
        return Consumption(self.cpu_seconds + other.cpu_seconds, max(self.peak_memory_bytes, other.peak_memory_bytes))

    def at_least(self, other: Consumption) -> Consumption:
        """Combine two measurements of the same instance, either of which may have missed something."""
        return Consumption(
            max(self.cpu_seconds, other.cpu_seconds), max(self.peak_memory_bytes, other.peak_memory_bytes)
        )


@dataclass(frozen=True)
class Amounts:
    """Resources in use or requested. CPU is in thousandths of a vCPU, and GPU in thousandths of a GPU.

    The GPU fields are None if they were not measured or not requested.
    """

    cpu_milli: int = 0
    memory_bytes: int = 0
    gpu_milli: int | None = None
    gpu_memory_bytes: int | None = None

    def plus(self, other: Amounts) -> Amounts:
        return Amounts(
            self.cpu_milli + other.cpu_milli,
            self.memory_bytes + other.memory_bytes,
            _sum(self.gpu_milli, other.gpu_milli),
            _sum(self.gpu_memory_bytes, other.gpu_memory_bytes),
        )

    def average(self, instances: int) -> Amounts:
        return Amounts(
            self.cpu_milli // instances,
            self.memory_bytes // instances,
            None if self.gpu_milli is None else self.gpu_milli // instances,
            None if self.gpu_memory_bytes is None else self.gpu_memory_bytes // instances,
        )


def _sum(first: int | None, second: int | None) -> int | None:
    return second if first is None else first + (second or 0)


def format_gpu(amounts: Amounts) -> str:
    """Format the GPU fields, such as `0.87 gpu, 9.5 GiB GPU memory`. Returns an empty string if there are none."""
    parts = [] if amounts.gpu_milli is None else [f"{format_milli(amounts.gpu_milli)} gpu"]
    if amounts.gpu_memory_bytes is not None:
        parts.append(f"{format_bytes(amounts.gpu_memory_bytes)} GPU memory")
    return ", ".join(parts)
