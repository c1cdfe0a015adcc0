"""Synthetic workloads for the cost benchmark, each generated from a seeded random source."""

from __future__ import annotations

import math
from random import Random
from typing import NamedTuple

MINUTE, HOUR, DAY = 60.0, 3600.0, 86_400.0
VCPU_WEIGHTS = {0.25: 20, 0.5: 25, 1: 25, 2: 15, 4: 10, 8: 5}
GIB_PER_VCPU_WEIGHTS = {1: 25, 2: 35, 4: 30, 6: 10}
DURATION_SIGMA = 0.8
GPU_WEIGHTS: dict[float, int] = {1: 65, 2: 25, 8: 10}
GPU_NODES, GPUS_PER_NODE, GPU_LOAD = 16, 8, 0.72


class WorkloadJob(NamedTuple):
    """`submitted_at` is in seconds since the workload began. `seconds` counts from the start of the process."""

    submitted_at: float
    seconds: float
    vcpu: float
    memory_mib: int
    movable: bool = False
    gpus: int = 0


def burst(random: Random) -> list[WorkloadJob]:
    """200 jobs are submitted together."""
    return [_job(random, 0.0, _duration(random, median=30 * MINUTE)) for _ in range(200)]


def day(random: Random) -> list[WorkloadJob]:
    """570 long and short jobs arrive at a rate that follows a cosine, peaking at noon. None runs past midnight.

    The long ones are movable.
    """
    jobs: list[WorkloadJob] = []
    while len(jobs) < 570:
        at = random.uniform(0, DAY)
        if random.random() < (1 - math.cos(2 * math.pi * at / DAY)) / 2:
            seconds = _duration(random, median=4 * HOUR if len(jobs) % 2 else 20 * MINUTE)
            jobs.append(_job(random, at, min(seconds, DAY - at))._replace(movable=bool(len(jobs) % 2)))
    return sorted(jobs)


def shrink(random: Random) -> list[WorkloadJob]:
    """200 movable services start together. 70 % of them end in the ninth hour, and the others after a day."""
    durations = [random.uniform(8 * HOUR, 9 * HOUR) for _ in range(140)] + [DAY] * 60
    random.shuffle(durations)
    return [_job(random, 0.0, seconds)._replace(movable=True) for seconds in durations]


def gpu_week(random: Random) -> list[WorkloadJob]:
    """GPU jobs arrive at random for a week, and need `GPU_LOAD` of the GPUs on average. The small ones are movable."""
    mean_gpus = sum(gpus * weight for gpus, weight in GPU_WEIGHTS.items()) / sum(GPU_WEIGHTS.values())
    mean_seconds = 4 * HOUR * math.exp(DURATION_SIGMA**2 / 2)
    rate, at, jobs = GPU_LOAD * GPU_NODES * GPUS_PER_NODE / (mean_gpus * mean_seconds), 0.0, []
    while (at := at + random.expovariate(rate)) < 7 * DAY:
        gpus = int(_draw(random, GPU_WEIGHTS))
        jobs.append(WorkloadJob(at, _duration(random, median=4 * HOUR), gpus, 1024, gpus < GPUS_PER_NODE, gpus))
    return jobs


def _duration(random: Random, *, median: float) -> float:
    return random.lognormvariate(math.log(median), DURATION_SIGMA)


def _job(random: Random, submitted_at: float, seconds: float) -> WorkloadJob:
    vcpu = _draw(random, VCPU_WEIGHTS)
    return WorkloadJob(submitted_at, seconds, vcpu, int(vcpu * _draw(random, GIB_PER_VCPU_WEIGHTS) * 1024))


def _draw(random: Random, weights: dict[float, int]) -> float:
    return random.choices(list(weights), list(weights.values()))[0]
