"""Measures the cloud bill of three synthetic workloads with `choose: cheapest`, as a multiple of a lower bound."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from statistics import mean

from benchmarks import cost_fleet
from benchmarks.cost_prices import TYPES, InstanceType, bill, lower_bound
from benchmarks.cost_workloads import Job, burst, day, shrink
from benchmarks.results import Result

SEEDS = 5
GOALS = ((burst, 1.75), (day, 1.40), (shrink, 1.35))
BASELINE = next(type_ for type_ in TYPES if type_.name == "m6i.4xlarge")


def measure(seeds: int = SEEDS) -> Iterator[Result]:
    """The goals apply to the mean, so they are only checked with at least `SEEDS` seeds."""
    for workload, goal in GOALS:
        samples = {seed: workload(Random(seed)) for seed in range(1, seeds + 1)}
        bounds = [lower_bound(jobs, TYPES) for jobs in samples.values()]
        yield Result(f"cost: {workload.__name__}", f"lower bound ${mean(bounds):.2f}", "", None)
        ratio, text = _compare(samples, bounds, TYPES)
        yield Result("  cheapest", text, f"≤ {goal:.2f} × the bound", ratio <= goal if seeds >= SEEDS else None)
        _, text = _compare(samples, bounds, [BASELINE])
        yield Result(f"  {BASELINE.name} only", text, "", None)


def _compare(
    samples: dict[int, list[Job]], bounds: Sequence[float], types: Sequence[InstanceType]
) -> tuple[float, str]:
    """The mean ratio of bill to bound, and a summary of the runs."""
    outcomes = [cost_fleet.run(jobs, types, seed) for seed, jobs in samples.items()]
    ratios = [bill(outcome.rentals) / bound for outcome, bound in zip(outcomes, bounds, strict=True)]
    launches = mean(len(outcome.rentals) for outcome in outcomes)
    wait = max(max(outcome.waits) for outcome in outcomes)
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    return mean(ratios), f"{mean(ratios):.3f} × ({spread}), {launches:.0f} launches, max wait {wait:.0f} s"
