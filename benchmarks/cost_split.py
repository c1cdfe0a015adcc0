"""Splits the excess of the cloud bill over its lower bound by cause; `cost_split=N` averages N seeds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from random import Random

from benchmarks import cost_fleet
from benchmarks.cost_prices import TYPES, Rental, lower_bound
from benchmarks.cost_workloads import HOUR, WorkloadJob, burst, day, shrink
from benchmarks.results import BenchmarkResult

BOOTING, EMPTY, PARTLY_FILLED, WRONG_RATIO = CAUSES = ("booting", "empty", "partly filled", "wrong ratio")


def measure(seeds: int = 1) -> Iterator[BenchmarkResult]:
    excess = {workload.__name__: _excess(workload, seeds) for workload in (burst, day, shrink)}
    for cause in CAUSES:
        yield _row(cause, {name: shares[cause] for name, shares in excess.items()})
    yield _row("the whole bill", {name: 1 + sum(shares.values()) for name, shares in excess.items()})


def _row(name: str, multiples: dict[str, float]) -> BenchmarkResult:
    columns = {workload: f"{multiple:.2f}" for workload, multiple in multiples.items()}
    return BenchmarkResult(name, ", ".join(map(" ".join, columns.items())), columns=columns)


def _excess(workload: Callable[[Random], list[WorkloadJob]], seeds: int) -> dict[str, float]:
    excess = dict.fromkeys(CAUSES, 0.0) | {WRONG_RATIO: -1.0}  # the bound itself is no excess
    for seed in range(1, seeds + 1):
        jobs = workload(Random(seed))
        bound = lower_bound(jobs, TYPES)
        for rental in cost_fleet.run(jobs, TYPES, seed, ["consolidate"]).rentals:
            for cause, dollars in _split(rental):
                excess[cause] += dollars / bound / seeds
    return excess


def _split(rental: Rental) -> Iterator[tuple[str, float]]:
    """The share that the jobs fill counts as WRONG_RATIO: it exceeds the bound where it leaves CPU or memory over."""
    per_second = rental.type.price_per_hour / HOUR
    booted_at = min(rental.launched_at + cost_fleet.BOOT_SECONDS, rental.terminated_at)
    yield BOOTING, per_second * (booted_at - rental.launched_at)
    for (since, filled), (until, _) in pairwise([(booted_at, 0.0), *rental.fill, (rental.terminated_at, 0.0)]):
        dollars = per_second * (until - since)
        yield WRONG_RATIO, dollars * filled
        yield PARTLY_FILLED if filled else EMPTY, dollars * (1 - filled)
