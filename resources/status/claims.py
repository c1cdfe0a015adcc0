"""Claimed capacity, and the count of GPUs that `top`, the web pages and the metrics share."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rmctl.resources.canonical_json import Document
from rmctl.resources.quantities import format_number


class Claimed(NamedTuple):
    amount: float = 0.0
    capacity: float = 0.0

    @property
    def fraction(self) -> float:
        return self.amount / self.capacity if self.capacity else 0.0

    def __str__(self) -> str:
        return f"{format_number(self.amount)} of {format_number(self.capacity)}"


NOTHING_CLAIMED = Claimed()


def claimed_gpus(node_status: Document) -> Claimed:
    """Count the GPUs that jobs and active reservations hold now. An unhealthy GPU counts only while it is in use."""
    gpus = [gpu for gpu in node_status.get("gpus") or () if gpu.get("healthy", True) or gpu.get("reserved")]
    return Claimed(sum(gpu.get("reserved") or 0 for gpu in gpus), len(gpus))


def total_claimed(parts: Iterable[Claimed]) -> Claimed:
    return Claimed(*(round(sum(column), 3) for column in zip(*parts, strict=True)))
