"""Integer resource amounts, and the utilization measure used for bin packing."""

from __future__ import annotations

from typing import NamedTuple

RESOURCES = ("vcpu", "cores", "memory")
SCALE = 1 << 20
ResourceVector = tuple[int, ...]
"""One amount per entry in RESOURCES, followed by one per device class. Unrequested amounts may be 0 or omitted."""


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
        """Return True if these amounts are at least as large as the requested ones.

        A resource that is not requested is ignored, even if it is overcommitted.
        """
        return all(have >= want for have, want in zip(self, asked, strict=True) if want)


NOTHING = Amounts()


def mean_utilization(requested: ResourceVector, used: ResourceVector, capacity: ResourceVector) -> int:
    """Return the node's mean utilization of the requested resources after placement, from 0 to SCALE.

    The request must fit on the node. The mean is computed as an exact fraction and rounded down only at the end, so
    nodes with the same utilization always get the same result.
    """
    numerator, denominator, count = 0, 1, 0
    for want, taken, total in zip(requested, used, capacity, strict=True):
        if want:
            numerator = numerator * total + (taken + want) * denominator
            denominator *= total
            count += 1
    return numerator * SCALE // (denominator * count) if count else 0
