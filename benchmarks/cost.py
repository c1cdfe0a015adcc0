"""Measures the cloud bill of three workloads against a lower bound, and the wait of large GPU jobs in a fourth."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from statistics import mean

from benchmarks import cost_fleet
from benchmarks.cost_prices import TYPES, InstanceType, bill, lower_bound
from benchmarks.cost_workloads import GPUS_PER_NODE, MINUTE, WorkloadJob, burst, day, gpu_week, shrink
from benchmarks.results import BenchmarkResult

SEEDS = 5
GOALS = ((burst, 1.75, 1.70), (day, 1.40, 1.28), (shrink, 1.35, 1.22))
"""The bill as a multiple of the bound, without and with `consolidate`."""
GPU_WORKLOADS = (gpu_week,)
MAX_MOVES_PER_JOB = 0.5
MAX_WAIT_RATIO = 0.5
BASELINE = next(type_ for type_ in TYPES if type_.name == "m6i.4xlarge")


def measure(seeds: int = SEEDS) -> Iterator[BenchmarkResult]:
    """The goals apply to the mean, so they are only checked with at least `SEEDS` seeds."""

    def met(value: float, goal: float) -> bool | None:
        return value <= goal if seeds >= SEEDS else None

    for workload, goal, improved_goal in GOALS:
        samples = {seed: workload(Random(seed)) for seed in range(1, seeds + 1)}
        bounds = [lower_bound(jobs, TYPES) for jobs in samples.values()]
        name = workload.__name__
        yield BenchmarkResult(f"{name}: the lower bound", f"${mean(bounds):.2f}")
        ratio, text, _ = _compare(samples, bounds, TYPES)
        yield BenchmarkResult(f"{name}: `choose: cheapest`", text, f"≤ {goal:.2f} × the bound", met(ratio, goal))
        ratio, text, moves = _compare(samples, bounds, TYPES, ["consolidate"])
        limit = f"≤ {improved_goal:.2f} × the bound"
        yield BenchmarkResult(f"{name}: with `consolidate`", text, limit, met(ratio, improved_goal))
        if movable := sum(job.movable for jobs in samples.values() for job in jobs):
            per_job = moves / movable
            text = f"{per_job:.2f} per movable job"
            yield BenchmarkResult(f"{name}: its moves", text, f"≤ {MAX_MOVES_PER_JOB}", met(per_job, MAX_MOVES_PER_JOB))
        yield BenchmarkResult(f"{name}: `{BASELINE.name}` only", _compare(samples, bounds, [BASELINE])[1])
    for workload in GPU_WORKLOADS:
        samples = {seed: workload(Random(seed)) for seed in range(1, seeds + 1)}
        (before, text), (after, improved_text) = _wait(samples), _wait(samples, ["makeRoom"])
        yield BenchmarkResult("the wait of 8-GPU jobs", text)
        limit = f"≤ {MAX_WAIT_RATIO} × the wait"
        yield BenchmarkResult("their wait with `makeRoom`", improved_text, limit, met(after, MAX_WAIT_RATIO * before))


def _compare(
    samples: dict[int, list[WorkloadJob]],
    bounds: Sequence[float],
    types: Sequence[InstanceType],
    improve: Sequence[str] = (),
) -> tuple[float, str, int]:
    """The mean ratio of bill to bound, a summary of the runs, and their total number of moves."""
    outcomes = [cost_fleet.run(jobs, types, seed, improve) for seed, jobs in samples.items()]
    ratios = [bill(outcome.rentals) / bound for outcome, bound in zip(outcomes, bounds, strict=True)]
    launches = mean(len(outcome.rentals) for outcome in outcomes)
    wait = max(max(outcome.waits) for outcome in outcomes)
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    text = f"{mean(ratios):.2f} × ({spread}), {launches:.0f} launches, longest wait {wait:.0f} s"
    return mean(ratios), text, sum(outcome.moves for outcome in outcomes)


def _wait(samples: dict[int, list[WorkloadJob]], improve: Sequence[str] = ()) -> tuple[float, str]:
    """The mean wait of the jobs that need a whole GPU server, and a summary of the runs."""
    runs = [(jobs, cost_fleet.run(jobs, (), seed, improve)) for seed, jobs in samples.items()]
    pairs = (pair for jobs, outcome in runs for pair in zip(jobs, outcome.waits, strict=True))
    wait = mean(seconds for job, seconds in pairs if job.gpus == GPUS_PER_NODE)
    moves = mean(outcome.moves for _, outcome in runs)
    return wait, f"{wait / MINUTE:.1f} minutes on average, with {moves:.0f} moves"
