"""Presents each simulation seed to the recorder as a test."""

from __future__ import annotations

from tests.simulation.world import World


def test_seed(traced_seed: str) -> None:
    profile, _, seed = traced_seed.partition(":")
    world = World(int(seed), profile)
    world.run()
    world.scheduler.close()
