"""A project's usage of a pool on one day."""

from __future__ import annotations

from typing import NamedTuple

HISTORY_DAYS = 92


class DailyUsage(NamedTuple):
    """`day` is the start of a UTC day, in Unix seconds."""

    day: int
    pool: str
    project: str
    gpu_seconds: float
    vcpu_seconds: float
