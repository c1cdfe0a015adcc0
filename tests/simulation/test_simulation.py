"""Runs the regression seeds and a few seeds per profile, and checks that runs are deterministic."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.scheduling import backlog
from tests.simulation.profiles import PROFILES
from tests.simulation.world import World
from tests.support.sampling import share

ROOT = Path(__file__).resolve().parents[2]
SEEDS_PER_PROFILE = share(3)
QUICK_PROFILES = ("all", "clouds", "compose", "drains", "mixed", "moves", "volumes")
DIGEST = """
from tests.simulation.quiet import log_nothing
from tests.simulation.world import World
log_nothing()
world = World(7, "snapshots")
world.run()
print(world.scheduler.digest())
"""


def seeds_in(file: str) -> Iterator[tuple[str, int]]:
    for line in Path(__file__).with_name(file).read_text(encoding="utf-8").splitlines():
        words = line.partition("#")[0].split()
        if words:
            yield words[0], int(words[1])


@pytest.mark.parametrize(
    ("profile", "seed"),
    [
        *(
            pytest.param(name, 1 + n, marks=() if name in QUICK_PROFILES else pytest.mark.slow)
            for name in PROFILES
            for n in range(SEEDS_PER_PROFILE)
        ),
        *(pytest.param(*regression, marks=pytest.mark.slow) for regression in seeds_in("seeds")),
        *(pytest.param(*regression, marks=pytest.mark.night) for regression in seeds_in("night_seeds")),
    ],
)
def test_invariants_hold(profile: str, seed: int) -> None:
    World(seed, profile).run()


@pytest.mark.night
@pytest.mark.parametrize("seed", range(1, 9))
def test_two_servers_take_no_action_of_the_planner_twice(seed: int) -> None:
    World(seed, replace(PROFILES["improvements"], servers=2, hangs=1.5, checks_survival=True)).run()


@pytest.mark.night
def test_a_run_does_not_depend_on_the_python_hash_seed() -> None:
    digests = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        result = subprocess.run(
            [sys.executable, "-c", DIGEST], cwd=ROOT, env=environment, capture_output=True, check=True
        )
        digests.add(result.stdout)
    assert len(digests) == 1


@pytest.mark.night
def test_a_run_is_repeatable_within_one_process() -> None:
    digests = set()
    for _ in range(2):
        world = World(3, "all")
        world.run()
        digests.add(world.scheduler.digest())
    assert len(digests) == 1


@pytest.mark.night
def test_the_workload_covers_every_kind_with_a_controller() -> None:
    uncovered = {controller.kind for controller in CONTROLLERS}
    for seed, profile in (
        *((seed, "quiet") for seed in range(3)),
        *((seed, "drains") for seed in range(12)),
        (1, "spares"),
        (1, "alerts"),
        (1, "services"),
        (1, "volumes"),
        *((seed, "traffic") for seed in range(12)),
    ):
        if uncovered:
            world = World(seed, profile)
            world.run()
            uncovered -= world.watcher.kinds
    assert uncovered == set()


@pytest.mark.parametrize("seed", range(1, 1 + SEEDS_PER_PROFILE))
@pytest.mark.slow
def test_invariants_hold_when_only_offers_replan_pending_jobs(monkeypatch, seed: int) -> None:
    monkeypatch.setattr(backlog, "MAX_REFRESHED", 0)
    World(seed, "crowded").run()
