"""Runs the regression seeds and a few seeds per profile, and checks that runs are deterministic."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.scheduling import backlog
from tests.simulation.profiles import PROFILES
from tests.simulation.workloads import episodes, features
from tests.simulation.world import World
from tests.support.sampling import share

ROOT = Path(__file__).resolve().parents[2]
SEEDS_PER_PROFILE = share(3)
DIGEST = """
from tests.simulation.quiet import log_nothing
from tests.simulation.world import World
log_nothing()
world = World(7, "snapshots")
world.run()
print(world.scheduler.digest())
"""


class Pin(NamedTuple):
    profile: str
    seed: int
    traits: tuple[str, ...] = ()


def seeds_in(file: str) -> Iterator[Pin]:
    text = Path(__file__).with_name(file).read_text(encoding="utf-8")
    for profile, seed, traits in re.findall(r"^([\w-]+) +(\d+)(?: +\[(.*?)\])?", text, re.MULTILINE):
        yield Pin(profile, int(seed), tuple(traits.split()))


@pytest.mark.parametrize(
    "pin",
    [
        *(
            pytest.param(Pin(name, 1 + n), marks=pytest.mark.slow)
            for name, profile in PROFILES.items()
            if not (profile.groups or profile.combines_groups)  # these need traits, so the files have their samples
            for n in range(SEEDS_PER_PROFILE)
        ),
        *(pytest.param(pin, marks=pytest.mark.slow) for pin in seeds_in("seeds")),
        *(pytest.param(pin, marks=pytest.mark.night) for pin in seeds_in("night_seeds")),
    ],
    ids=lambda pin: f"{pin.profile}-{pin.seed}",
)
@pytest.mark.timeout(900)  # some seeds need a minute of CPU time, and CI runs three workers per core
def test_invariants_hold(pin: Pin) -> None:
    world = World(pin.seed, pin.profile, traits=pin.traits)
    world.run()
    assert set(world.traits.selected) == set(pin.traits)


@pytest.mark.parametrize("profile", ["mixed", "everything"])
def test_a_new_trait_changes_no_pinned_seed(monkeypatch, profile: str) -> None:
    def novelty(mix) -> None:
        mix.web["count"] = mix.pick(7, 8)

    def set_up(traits: list[str] | None = None) -> World:
        world = World(5, profile, traits=traits)
        world.disk.close()
        return world

    original = set_up()
    monkeypatch.setattr(features, "TRAITS", [features.Feature(novelty, 1.0), *features.TRAITS])
    monkeypatch.setattr(episodes, "EPISODES", [features.Feature(novelty, 1.0), *episodes.EPISODES])
    replay = set_up(original.traits.selected)
    assert "novelty" in set_up().pin
    assert replay.mix.bundle == original.mix.bundle
    assert replay.random.getstate() == original.random.getstate()


@pytest.mark.night
@pytest.mark.parametrize("seed", range(1, 9))
def test_two_servers_take_no_action_of_the_planner_twice(seed: int) -> None:
    World(seed, replace(PROFILES["improvements"], servers=2, hangs=1.5, checks_survival=True), traits=()).run()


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
            world = World(seed, profile, traits=())
            world.run()
            uncovered -= world.watcher.kinds
    assert uncovered == set()


@pytest.mark.parametrize("seed", range(1, 1 + SEEDS_PER_PROFILE))
@pytest.mark.slow
def test_invariants_hold_when_only_offers_replan_pending_jobs(monkeypatch, seed: int) -> None:
    monkeypatch.setattr(backlog, "MAX_REFRESHED", 0)
    World(seed, "crowded").run()
