"""Node services on simulated nodes: they are placed first, run once per node, and never block a drain."""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.simulation.model.agent import SimAgent
from tests.simulation.profiles import Profile
from tests.simulation.stories import delete, put, until, write
from tests.simulation.world import World
from tests.support.builders import a_job_entry
from tests.support.sampling import share

pytestmark = pytest.mark.slow

SERVICE = Ref("node-service", "ship")
STEPS = 12


def a_world(seed: int = 1) -> World:
    return World(seed, Profile("joins", nodes=3, limits=((15, 60),), drift=0.0))


def service(**fields: object) -> Document:
    job = {"command": ["ship"], "requirements": {"requiredCapacity": 1}, **fields}
    return {"pool": "local", "job": job}


def jobs_of(count: int) -> Document:
    return {"pool": "local", "jobs": [a_job_entry(f"j{number}") for number in range(count)]}


def running_on(node: SimAgent) -> Counter[str]:
    """Count the node's running instances per bundle and service."""
    return Counter(process.facts.job.partition(".")[0] for process in node.machine.alive())


def test_a_service_is_placed_first_on_a_new_node_and_does_not_block_a_drain() -> None:
    world = a_world()

    def story() -> None:
        *old, late = world.nodes
        late.kill()
        until(world, 30, lambda: all(node.connected_at for node in old))
        write(world, partial(put, Ref("bundle", "many", "default"), jobs_of(20)))
        until(world, 30, lambda: [running_on(node)["many"] for node in old] == [4, 4])
        write(world, partial(put, SERVICE, service()))
        late.start()
        until(world, 15, lambda: running_on(late) == {"ship": 1, "many": 3})
        assert [running_on(node) for node in old] == [{"many": 4}, {"many": 4}]
        write(world, partial(delete, Ref("bundle", "many", "default")))
        until(world, 60, lambda: all(running_on(node) == {"ship": 1} for node in world.nodes))
        write(world, lambda tx: drains.request(tx, late.name, {"whenEmpty": "keep"}))
        until(world, 10, lambda: phase_of(world, late.name) == "done")
        assert running_on(late) == {"ship": 1}

    world.play(story)


def is_deleting(world: World) -> bool:
    with world.committed() as tx:
        stored = resources.find(tx, SERVICE)
        return stored is not None and stored.deleting


def leftovers(world: World) -> list[str]:
    with world.committed() as tx:
        return list(world.watcher.services.leftovers(tx))


def phase_of(world: World, node: str) -> str:
    with world.committed() as tx:
        return str(resources.get(tx, Ref("drain", node)).status.phase)


@pytest.mark.parametrize("seed", range(share(24)))
def test_each_node_runs_exactly_one_service_job_after_random_joins_applies_and_deletes(seed: int) -> None:
    world, draw = a_world(seed), Random(seed)
    bundles = [Ref("bundle", name, "default") for name in ("a", "b", "c")]

    def turn() -> None:
        """Start a node that is down, or crash a node that is up."""
        node = draw.choice(world.nodes)
        node.reboot(wiped=False) if node.up else node.start()

    steps = (
        turn,
        lambda: write(world, partial(put, SERVICE, service(env={"LEVEL": draw.choice("123")}))),
        lambda: write(world, partial(delete, SERVICE)),
        lambda: write(world, partial(put, draw.choice(bundles), jobs_of(draw.choice([1, 3, 5])))),
        lambda: write(world, partial(delete, draw.choice(bundles))),
    )

    def story() -> None:
        for node in world.nodes:
            node.kill()
        for step in draw.choices(steps, weights=(4, 3, 1, 3, 1), k=STEPS):
            step()
            world.scheduler.sleep(draw.choice([0.0, 0.3, 4.0]))
        for node in world.nodes:
            if not node.up:
                node.start()
        for bundle in bundles:  # free up capacity
            write(world, partial(delete, bundle))
        while is_deleting(world):
            world.scheduler.sleep(1.0)
        write(world, partial(put, SERVICE, service()))
        until(world, 300, lambda: all(running_on(node) == {"ship": 1} for node in world.nodes) and not leftovers(world))

    world.play(story)
