"""Node services on simulated nodes: first on each one that joins, once on each, and in nobody's way."""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.simulation.agent import SimAgent
from tests.simulation.profiles import Profile
from tests.simulation.stories import delete, put, until, write
from tests.simulation.world import World
from tests.support.builders import a_job_entry
from tests.support.sampling import share

SERVICE = Ref("node-service", "ship")
STEPS = 12


def a_world(seed: int = 1) -> World:
    return World(seed, Profile("joins", nodes=3, limits=((15, 60),), drift=0.0))


def service(**fields: object) -> Document:
    job = {"command": ["ship"], "requirements": {"requiredCapacity": 1}, **fields}
    return {"pool": "local", "job": job}


def jobs_of(count: int) -> Document:
    return {"pool": "local", "jobs": [a_job_entry(f"j{number}") for number in range(count)]}


def living(node: SimAgent) -> Counter[str]:
    """How many instances of each bundle and service live on the node."""
    return Counter(process.facts.job.partition(".")[0] for process in node.machine.alive())


def test_a_service_is_first_on_a_node_that_joins_and_no_drain_waits_for_it() -> None:
    world = a_world()

    def story() -> None:
        *old, late = world.nodes
        late.kill()
        until(world, 30, lambda: all(node.connected_at for node in old))
        write(world, partial(put, Ref("bundle", "many", "default"), jobs_of(20)))
        until(world, 30, lambda: [living(node)["many"] for node in old] == [4, 4])
        write(world, partial(put, SERVICE, service()))
        late.start()
        until(world, 15, lambda: living(late) == {"ship": 1, "many": 3})
        assert [living(node) for node in old] == [{"many": 4}, {"many": 4}]
        write(world, partial(delete, Ref("bundle", "many", "default")))
        until(world, 60, lambda: all(living(node) == {"ship": 1} for node in world.nodes))
        write(world, lambda tx: drains.request(tx, late.name, {"whenEmpty": "keep"}))
        until(world, 10, lambda: phase_of(world, late.name) == "done")
        assert living(late) == {"ship": 1}

    world.play(story)


def is_deleting(world: World) -> bool:
    with world.committed() as tx:
        found = resources.find(tx, SERVICE)
        return found is not None and found.deleting


def leftovers(world: World) -> list[str]:
    with world.committed() as tx:
        return list(world.watcher.services.leftovers(tx))


def phase_of(world: World, node: str) -> str:
    with world.committed() as tx:
        return str(resources.get(tx, Ref("drain", node)).status.phase)


@pytest.mark.parametrize("seed", range(share(24)))
def test_after_any_order_of_joins_applies_and_deletes_each_node_with_room_has_exactly_one(seed: int) -> None:
    world, draw = a_world(seed), Random(seed)
    bundles = [Ref("bundle", name, "default") for name in ("a", "b", "c")]

    def turn() -> None:
        """A node joins, or its machine fails."""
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
        for bundle in bundles:  # there is room then
            write(world, partial(delete, bundle))
        while is_deleting(world):
            world.scheduler.sleep(1.0)
        write(world, partial(put, SERVICE, service()))
        until(world, 300, lambda: all(living(node) == {"ship": 1} for node in world.nodes) and not leftovers(world))

    world.play(story)
