"""Formats the resource usage of jobs, for `rmctl top jobs`."""

from __future__ import annotations

from rmctl.cli.views.wire import Document
from rmctl.resources.durations import format_age
from rmctl.resources.quantities import format_bytes, format_number


def used_vcpus(item: Document) -> float:
    return float(item["usage"]["used"]["vcpu"]) if "usage" in item else 0.0


def format_job_usage(job: Document) -> str:
    """Format a job's usage like its requests, which are per instance."""
    if "usage" not in job:
        return "-"
    count = job["usage"]["instances"]
    used = {name: amount / count for name, amount in job["usage"]["used"].items()}
    parts = [f"{format_number(used['vcpu'])} vCPU", f"{format_bytes(used['memoryBytes'])} memory"]
    if "gpu" in used:
        parts.append(f"{format_number(used['gpu'])} gpu")
    if "gpuMemoryBytes" in used:
        parts.append(f"{format_bytes(used['gpuMemoryBytes'])} GPU memory")
    if idle_seconds := job["usage"].get("gpuIdleSeconds"):
        parts.append(f"a GPU idle for {format_age(idle_seconds)}")
    return ", ".join(parts) + ("" if count == 1 else f" (average of {count})")
