"""The graphs of a job's recent CPU and memory usage."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rmctl.api.http.usage_history import INTERVAL_SECONDS, Point
from rmctl.resources.durations import format_age
from rmctl.resources.kinds.job import Job
from rmctl.resources.quantities import MIB, format_bytes, format_milli

WIDTH, HEIGHT = 480, 100
HEADROOM = 1.5
MAX_GAP_SECONDS = 2 * INTERVAL_SECONDS
MIN_SPAN_SECONDS = 300.0


class UsageGraph(NamedTuple):
    """`values` holds (Unix time, amount) pairs. `drawn` holds the SVG paths of the usage and of the request."""

    title: str
    label: str
    period: str
    values: tuple[tuple[float, int], ...]
    drawn: tuple[str, str]


def usage_graphs(job: Job, points: Sequence[Point], now: float) -> tuple[UsageGraph, ...]:
    if not points:
        return ()
    requested = job.spec.requirements
    cpu, memory = [(p.at, p.cpu_milli) for p in points], [(p.at, p.memory_bytes) for p in points]
    return (
        _graph("CPU", cpu, round(requested.required_capacity * 1000), lambda milli: f"{format_milli(milli)} vCPU", now),
        _graph("Memory", memory, (requested.required_memory_mib or 0) * MIB, format_bytes, now),
    )


def _graph(
    title: str, values: Sequence[tuple[float, int]], requested: int, text: Callable[[int], str], now: float
) -> UsageGraph:
    """Draw a line, with a gap where samples are missing. A filled area would make steady usage look like a full bar."""
    end = max(values[-1][0], now - INTERVAL_SECONDS)  # moves only while samples are missing
    span = max(end - values[0][0] + INTERVAL_SECONDS, MIN_SPAN_SECONDS)
    peak = max(value for _, value in values)
    top, line, previous = max(peak, requested, 1) * HEADROOM, "", -math.inf
    for at, value in values:
        point = f"{WIDTH - (end - at) / span * WIDTH:.1f} {HEIGHT - max(value / top * HEIGHT, 1):.1f}"
        line += f"L{point}" if at - previous < MAX_GAP_SECONDS else f"M{point}h0"
        previous = at
    request = f"M0 {HEIGHT - requested / top * HEIGHT:.1f}H{WIDTH}" if requested else ""
    label = f"latest {text(values[-1][1])}, peak {text(peak)}" + (f", requested {text(requested)}" if requested else "")
    return UsageGraph(title, label, format_age(span), tuple(values), (line, request))
