"""Plays simulated weeks of fleets with GPUs, and measures their bills and waits. Services crash in all of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from statistics import mean

from benchmarks.results import BenchmarkResult
from rmctl.resources.durations import DAY, HOUR, MINUTE
from tests.support.billed_fleet import G4, M5, M5_2X, P4D, BilledFleet, a_billed_fleet, a_type, gpus, tier
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import FIXED

SEEDS = 3
WEEK = 7 * DAY
CRASHES = 20
ZONES = ["eu-central-1a", "eu-central-1b"]
Figures = dict[str, float]
GOALS = {
    "training: the bill": 1100,
    "training: GPU instance hours": 31,
    "lab: a GPU job's mean wait, in minutes": 12,
    "lab: an array's duration, in hours": 6.5,
    "channels: the bill": 232.5,
    "channels with separate packagers: the bill": 600,
}


def measure(seeds: int = SEEDS) -> Iterator[BenchmarkResult]:
    """The goals apply to the mean of `SEEDS` seeds."""
    weeks: dict[str, Callable[[int], Figures]] = {
        "training": training,
        "two trainings with `maxNodes: 2`": two_trainings,
        "lab": lab,
        "channels": partial(channels, has_gpu_encoders=False),
        "channels with separate packagers": partial(channels, has_gpu_encoders=True),
        "reserved and spot": reserved_and_spot,
    }
    for week, play in weeks.items():
        runs = [play(seed) for seed in range(1, seeds + 1)]
        for figure in runs[0]:
            name, value = f"{week}: {figure}", mean(run[figure] for run in runs)
            text = f"{value:,.0f}" if value >= 100 else f"{value:.1f}"
            goal = GOALS.get(name) if seeds == SEEDS else None
            yield (
                BenchmarkResult(name, text) if goal is None else BenchmarkResult(name, text, f"≤ {goal}", value <= goal)
            )


def training(seed: int) -> Figures:
    """One 8-GPU training per day, twelve small services of which half are deleted again, and an hourly job."""
    random, needed = Random(seed), 0.0
    with a_billed_fleet(tier("cloud", M5, M5_2X, P4D)) as fleet:
        for day in range(7):
            seconds = random.uniform(2, 6) * HOUR
            needed += seconds / HOUR
            fleet.at(day * DAY + random.uniform(8, 16) * HOUR, fleet.add, f"train{day}", 32, 8, seconds)
        _add_small_jobs(fleet, random, seed)
        fleet.run(WEEK)
        return {
            "the bill": fleet.bill(),
            "GPU instance hours": fleet.hours()["cloud", P4D["instanceType"]],
            "hours of training": needed,
            "a service's mean wait, in seconds": _mean_wait(fleet, "web"),
        }


def two_trainings(seed: int) -> Figures:
    """A service starts during one training, and before another."""
    random = Random(seed)
    with a_billed_fleet(tier("cloud", M5, P4D, maxNodes=2)) as fleet:
        fleet.at(0, fleet.add, "first", 8, 8, 4 * HOUR)
        fleet.at(random.uniform(5, 15) * MINUTE, fleet.add, "web", 0.5)
        fleet.at(20 * MINUTE, fleet.add, "second", 8, 8, HOUR)
        fleet.run(6 * HOUR)
        return {"the second one's wait, in minutes": fleet.wait_of("second") / MINUTE}


def lab(seed: int) -> Figures:
    """Three nodes with 4 GPUs and three without, GPU jobs at half load, and one array without GPUs per day."""
    random = Random(seed)
    with a_billed_fleet() as fleet:
        for number in range(3):
            fleet.join(f"gpu-{number}", 16, devices=gpus(4))
            fleet.join(f"node-{number}", 16)
        at, trainings = 0.0, []
        while (at := at + random.expovariate(1 / HOUR)) < WEEK:
            gpu, seconds = random.choice((1, 1, 1, 2, 2, 4)), random.uniform(1, 5) * HOUR
            trainings.append(f"train{len(trainings) + 1}")
            fleet.at(at, fleet.add, trainings[-1], 2 * gpu, gpu, seconds)
        for day in range(7):
            at = day * DAY + random.uniform(9, 17) * HOUR
            fleet.at(at, fleet.add, f"sweep{day}", 2, seconds=2 * HOUR, tasks=(20, 200)[day % 2])
        _add_crashes(fleet, seed, [f"job/{name}/primary/main" for name in trainings], count=10 * CRASHES)
        fleet.run(WEEK + 2 * DAY)
        assert len(fleet.started) == 4 * 20 + 3 * 200, "a task ran twice"
        durations = (fleet.finished[name] - at for name, at in fleet.submitted.items() if name.startswith("sweep"))
        return {
            "a GPU job's mean wait, in minutes": _mean_wait(fleet, "train") / MINUTE,
            "an array's duration, in hours": mean(durations) / HOUR,
        }


def channels(seed: int, *, has_gpu_encoders: bool) -> Figures:
    """Forty channels with a backup, on two own machines and then the cloud. Four run all week."""
    random = Random(seed)
    encoder = {"requiredCapacity": 2} | ({"requiredGpuCapacity": 0.5} if has_gpu_encoders else {})
    packager = {} if has_gpu_encoders else {"coLocateWith": ["encode"]}
    entries = a_job_entry("encode", requirements=encoder), a_job_entry("package", **packager)
    with a_billed_fleet(FIXED, tier("cloud", M5, M5_2X, G4, zones=ZONES)) as fleet:
        fleet.join("rack-1", 8, devices=gpus(1, "T4"))
        fleet.join("rack-2", 8)
        for number in range(40):
            at = 0.0 if number < 4 else random.uniform(0, WEEK - DAY)
            name = f"bundle/channel{number}"
            fleet.at(at, fleet.apply, name, a_bundle(*entries, resiliencePolicy={"sameNode": "forbid"}))
            if number >= 4:
                fleet.at(at + random.uniform(2, 8) * HOUR, fleet.delete, name)
        _add_crashes(fleet, seed, [f"job/channel{number}/primary/package" for number in range(4)])
        fleet.run(WEEK)
        return {"the bill": fleet.bill()}


def reserved_and_spot(seed: int) -> Figures:
    """Four trainings per day share one reserved instance, and overflow to spot, beside small jobs."""
    random = Random(seed)
    prepaid, spot = a_type("p4d.24xlarge", 96, None, 8), a_type("p4d.24xlarge", 96, 11.5, 8)
    tiers = (
        tier("reserved", prepaid, launchMode="reserved", maxNodes=1),
        tier("spot", spot, launchMode="spot", maxNodes=4),
        tier("cpu", M5, M5_2X),
    )
    with a_billed_fleet(*tiers) as fleet:
        for number in range(28):
            gpu, seconds = random.choice((2, 4, 8)), random.uniform(1, 8) * HOUR
            at = number // 4 * DAY + random.uniform(7, 19) * HOUR
            fleet.at(at, fleet.add, f"train{number}", 8 * gpu, gpu, seconds)
        _add_small_jobs(fleet, random, seed)
        fleet.run(WEEK)
        return {
            "the bill without the reservation": fleet.bill(),
            "spot GPU instance hours": fleet.hours()["spot", spot["instanceType"]],
            "a training's mean wait, in minutes": _mean_wait(fleet, "train") / MINUTE,
        }


def _add_small_jobs(fleet: BilledFleet, random: Random, seed: int) -> None:
    for number in range(12):
        at, vcpu = random.randrange(4) * DAY + random.uniform(9, 18) * HOUR, random.choice((0.5, 1, 2))
        fleet.at(at, fleet.add, f"web{number}", vcpu, **({"migrationStrategy": "overlap"} if number % 2 else {}))
        if number >= 6:
            fleet.at(at + random.uniform(1, 3) * DAY, fleet.delete, f"bundle/web{number}")
    for hour in range(1, 168):
        fleet.at(hour * HOUR, fleet.add, f"report{hour}", 1, seconds=300)
        fleet.at((hour + 0.5) * HOUR, fleet.delete, f"bundle/report{hour}")
    _add_crashes(fleet, seed, [f"job/web{number}/primary/main" for number in range(12)])


def _add_crashes(fleet: BilledFleet, seed: int, jobs: Sequence[str], count: int = CRASHES) -> None:
    """A job that is not running at its time is spared."""
    random = Random(f"crashes {seed}")
    for _ in range(count):
        fleet.at(random.uniform(0, WEEK), fleet.crash, random.choice(jobs))


def _mean_wait(fleet: BilledFleet, prefix: str) -> float:
    return mean(fleet.wait_of(name) for name in fleet.submitted if name.startswith(prefix))
