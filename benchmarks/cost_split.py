"""Splits the excess of the cloud bill over its lower bound by cause; `cost_split=N` averages N seeds."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from random import Random

from benchmarks import cost_fleet
from benchmarks.cost_prices import TYPES, Rental, lower_bound
from benchmarks.cost_workloads import HOUR, burst, day, shrink
from benchmarks.results import BenchmarkResult

BOOTING, EMPTY, PARTLY_FILLED, WRONG_RATIO = "booting", "empty", "partly filled", "wrong ratio"


def measure(seeds: int = 1) -> Iterator[BenchmarkResult]:
    for workload in (burst, day, shrink):
        excess = {BOOTING: 0.0, EMPTY: 0.0, PARTLY_FILLED: 0.0, WRONG_RATIO: -1.0}  # the bound itself is no excess
        for seed in range(1, seeds + 1):
            jobs = workload(Random(seed))
            bound = lower_bound(jobs, TYPES)
            for rental in cost_fleet.run(jobs, TYPES, seed, ["consolidate"]).rentals:
                for cause, dollars in _split(rental):
                    excess[cause] += dollars / bound / seeds
        yield BenchmarkResult(f"cost: {workload.__name__}", f"{1 + sum(excess.values()):.3f} × the bound", "", None)
        yield from (BenchmarkResult(f"  {cause}", f"{share:.3f}", "", None) for cause, share in excess.items())


def _split(rental: Rental) -> Iterator[tuple[str, float]]:
    """The share that the jobs fill counts as WRONG_RATIO: it exceeds the bound where it leaves CPU or memory over."""
    per_second = rental.type.price_per_hour / HOUR
    booted_at = min(rental.launched_at + cost_fleet.BOOT_SECONDS, rental.terminated_at)
    yield BOOTING, per_second * (booted_at - rental.launched_at)
    for (since, filled), (until, _) in pairwise([(booted_at, 0.0), *rental.fill, (rental.terminated_at, 0.0)]):
        dollars = per_second * (until - since)
        yield WRONG_RATIO, dollars * filled
        yield PARTLY_FILLED if filled else EMPTY, dollars * (1 - filled)
