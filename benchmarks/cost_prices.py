"""The price list of the cost benchmark, the bill for a set of instances, and the lower bound for a workload."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import combinations, pairwise
from typing import NamedTuple

from benchmarks.cost_workloads import HOUR, WorkloadJob

USABLE_MEMORY = 0.925
FAMILIES = (("c6i", 2, 0.0425), ("m6i", 4, 0.048), ("r6i", 8, 0.063))
"""The name, GiB per vCPU, and dollars per vCPU-hour."""
SIZES = {"large": 2, "xlarge": 4, "2xlarge": 8, "4xlarge": 16, "8xlarge": 32}


class InstanceType(NamedTuple):
    name: str
    vcpu: int
    memory_mib: int
    price_per_hour: float


class Rental(NamedTuple):
    """An instance's billable lifetime. Times are in seconds."""

    type: InstanceType
    launched_at: float
    terminated_at: float
    fill: Sequence[tuple[float, float]] = ()
    """Each time at which its jobs changed, with the share of its CPU or memory, whichever is larger, that they took."""


TYPES = tuple(
    InstanceType(f"{family}.{size}", vcpu, int(vcpu * gib * 1024 * USABLE_MEMORY), round(vcpu * price, 4))
    for family, gib, price in FAMILIES
    for size, vcpu in SIZES.items()
)


def bill(rentals: Iterable[Rental]) -> float:
    """Return the total cost in dollars, with per-second billing."""
    return sum(rental.type.price_per_hour * (rental.terminated_at - rental.launched_at) / HOUR for rental in rentals)


def lower_bound(jobs: Sequence[WorkloadJob], types: Sequence[InstanceType]) -> float:
    """Return the cost in dollars if jobs started immediately on fractional instances that exactly match demand."""
    starts = [(job.submitted_at, job.vcpu, job.memory_mib) for job in jobs]
    ends = [(job.submitted_at + job.seconds, -job.vcpu, -job.memory_mib) for job in jobs]
    dollars = vcpu = memory_mib = 0.0
    for (at, more_vcpu, more_memory), (until, _, _) in pairwise(sorted(starts + ends)):
        vcpu += more_vcpu
        memory_mib += more_memory
        dollars += lowest_hourly_price(vcpu, memory_mib, types) * (until - at) / HOUR
    return dollars


def lowest_hourly_price(vcpu: float, memory_mib: float, types: Sequence[InstanceType]) -> float:
    """Return the price of the cheapest mix of fractional instances that covers a demand.

    This is a linear program with two constraints, so an optimum uses one type, or two that match the demand exactly.
    """
    prices = [max(vcpu / type_.vcpu, memory_mib / type_.memory_mib) * type_.price_per_hour for type_ in types]
    for first, second in combinations(types, 2):
        determinant = first.vcpu * second.memory_mib - second.vcpu * first.memory_mib
        if determinant:
            first_count = (vcpu * second.memory_mib - memory_mib * second.vcpu) / determinant
            second_count = (memory_mib * first.vcpu - vcpu * first.memory_mib) / determinant
            if first_count >= 0 and second_count >= 0:
                prices.append(first_count * first.price_per_hour + second_count * second.price_per_hour)
    return min(prices)
