"""Runs seeds sequentially and aggregates their statistics."""

from __future__ import annotations

import gc
import itertools
import subprocess
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.simulation.profiles import ROTATION
from tests.simulation.quiet import log_nothing
from tests.simulation.workloads import groups
from tests.simulation.world import Violation, World

MAX_HARMFUL_SEEDS = 5
MAX_LAW_SHARE = 0.1
PROGRESS_SECONDS = 60.0
RUNS_PER_COLLECTION = 20


@dataclass
class Tally:
    """Totals across runs."""

    seeds: int = 0
    steps: int = 0
    hours: float = 0.0
    broke_promise: int = 0
    """The seeds that did harm, raised an exception or never ended."""
    broke_law: int = 0
    """The seeds that broke only other laws."""
    counts: Counter[str] = field(default_factory=Counter)
    pairs: Counter[tuple[str, str]] = field(default_factory=Counter)
    """For each pair of groups, the runs of `everything` in which both took effect."""

    @property
    def has_failed(self) -> bool:
        return self.broke_promise > 0 or self.broke_law > self.seeds * MAX_LAW_SHARE

    @property
    def outcome(self) -> str:
        return f"{self.broke_promise} of {self.seeds} seeds broke a promise, and {self.broke_law} another law"

    def add(self, other: Tally) -> None:
        self.seeds += other.seeds
        self.steps += other.steps
        self.hours += other.hours
        self.broke_promise += other.broke_promise
        self.broke_law += other.broke_law
        self.counts += other.counts
        self.pairs += other.pairs


@dataclass(frozen=True)
class Plan:
    """Run `seeds` seeds per profile or, if that is None, as many as fit in `seconds`."""

    first: int
    profiles: Sequence[str]
    seconds: float = 0.0
    seeds: int | None = None
    processes: int = 1
    postgres: bool = False
    traits: Sequence[str] | None = None


def play(plan: Plan, share: int) -> Tally:
    """Run this process's share of the plan: every `plan.processes`-th run, starting with number `share`."""
    log_nothing()
    began, tally = time.perf_counter(), Tally()
    reported = began
    total = None if plan.seeds is None else plan.seeds * len(plan.profiles)
    with manual_collection():
        for run in itertools.count(share, plan.processes):
            if total is None:
                is_done = time.perf_counter() - began >= plan.seconds or tally.broke_promise >= MAX_HARMFUL_SEEDS
            else:
                is_done = run >= total
            if is_done:
                break
            seed, profile = plan.first + run // len(plan.profiles), plan.profiles[run % len(plan.profiles)]
            if time.perf_counter() - reported >= PROGRESS_SECONDS and seed > plan.first:
                reported = time.perf_counter()
                print(progress(plan, share, seed - 1, tally), flush=True)
            tally.add(
                run_seed(seed, profile, verbose=not tally.broke_promise, traits=plan.traits, postgres=plan.postgres)
            )
            if tally.seeds % RUNS_PER_COLLECTION == 0:
                gc.collect()
    return tally


@contextmanager
def manual_collection() -> Iterator[None]:
    """A run's objects live until it ends, so collecting garbage during a run only costs time."""
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        gc.enable()


def progress(plan: Plan, share: int, last: int, tally: Tally) -> str:
    """Format a progress line. With several processes, coverage is complete up to the lowest `last` among them."""
    process = f"process {share + 1} of {plan.processes}: " if plan.processes > 1 else ""
    profiles = "the default profiles" if tuple(plan.profiles) == ROTATION else ", ".join(plan.profiles)
    return f"{process}seeds {plan.first} to {last} of {profiles} done; {tally.outcome}"


def run_seed(
    seed: int, profile: str, *, verbose: bool, traits: Sequence[str] | None = None, postgres: bool = False
) -> Tally:
    world = World(seed, profile, traits=traits, postgres=postgres)
    tally = Tally(seeds=1)
    try:
        world.run()
    except Exception as error:  # any exception is a finding, printed with its seed
        print(f"{world.pin}: {type(error).__name__}: {error}", flush=True)
        if type(error) is Violation:
            tally.broke_law = 1
        else:
            tally.broke_promise = 1
            if verbose:
                print_failure(world, error)
        if world.violations and world.violations[0] != str(error):
            print(f"  earlier: {world.violations[0]}", flush=True)
    tally.steps = world.scheduler.steps
    tally.hours = world.scheduler.monotonic / 3600
    tally.counts = world.counts.copy()
    if world.groups:
        tally.pairs.update(groups.pairs_met(world.counts))
    world.scheduler.close()
    return tally


def print_failure(world: World, error: Exception) -> None:
    """Print the commit, the last steps, and the stack trace."""
    root = Path(__file__).resolve().parents[2]
    git = subprocess.run(["git", "rev-parse", "HEAD"], cwd=root, capture_output=True, text=True, check=False)
    print(f"commit {git.stdout.strip() or 'unknown'}, last steps:")
    for at, name in world.scheduler.last:
        print(f"  {at:10.3f} {name}")
    traceback.print_exception(error)
