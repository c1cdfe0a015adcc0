"""Integer resource amounts, and the utilization measure used for bin packing."""

from __future__ import annotations

from typing import NamedTuple

RESOURCES = ("vcpu", "cores", "memory")
SCALE = 1 << 20
ResourceVector = tuple[int, ...]
"""Amounts per resource, then per device class. Resources that are not requested may be 0 or omitted."""


class Amounts(NamedTuple):
    """CPU in millicores, whole cores, and memory in MiB, in RESOURCES order."""

    capacity_milli: int = 0
    cores: int = 0
    memory_mib: int = 0

    def plus(self, other: Amounts) -> Amounts:
        return Amounts(self[0] + other[0], self[1] + other[1], self[2] + other[2])

    def minus(self, other: Amounts) -> Amounts:
        return Amounts(self[0] - other[0], self[1] - other[1], self[2] - other[2])

    def covers(self, asked: Amounts) -> bool:
        """Return True if every requested amount is available. Resources that are not requested may be overcommitted."""
        return all(have >= want for have, want in zip(self, asked, strict=True) if want)


NOTHING = Amounts()


def mean_utilization(requested: ResourceVector, used: ResourceVector, capacity: ResourceVector) -> int:
    """Return the node's mean utilization of the requested resources after placement, from 0 to SCALE.

    The request must fit. The sum is an exact fraction that is rounded down only once, so equal means compare equal.
    """
    numerator, denominator, count = 0, 1, 0
    for want, taken, total in zip(requested, used, capacity, strict=True):
        if want:
            numerator = numerator * total + (taken + want) * denominator
            denominator *= total
            count += 1
    return numerator * SCALE // (denominator * count) if count else 0
