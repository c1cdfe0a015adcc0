"""The ledger and the provider agree on every instance, despite server crashes and lost responses."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import partial

import pytest

from rmctl.controllers.providers.machines.driver import SETTLE_SECONDS
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.records.machine import LaunchRequest
from rmctl.store import resources
from rmctl.store.capacity import machines
from rmctl.store.db.transaction import Tx
from tests.simulation.model.cloud import Fault, Odds
from tests.simulation.profiles import TIER, Profile
from tests.simulation.stories import write
from tests.simulation.world import World
from tests.support.sampling import WHOLE

pytestmark = pytest.mark.slow

LAUNCHES = 1000 if WHOLE else 100
BATCH_SIZE = 20
KILLS = 3
SPEC: Document = {
    "pool": "local",
    "provider": "aws",
    "instanceType": "m",
    "instance": {"shape": {"instanceType": "m", "totalCapacity": 4, "totalCores": 4}, "machine": {"image": "ami-1"}},
    "region": "eu-central-1",
    "zone": "zone-a",
}
"""Has no tier, because a tier does not retry a launch that no job is waiting for."""
WORKERS = 8
"""The server's default."""
POOL: Document = {
    "tiers": [
        {"name": "local", "kind": "local-servers", "scaleOut": "fixed"},
        {**TIER, "maxNodes": 2000, "provisionTimeoutMs": 3_600_000, "startupGraceMs": 7_200_000},
    ]
}


def a_world(odds: Odds) -> World:
    """Instances never boot, so they all exist until they are explicitly terminated."""
    limits = ((15, 60),)
    cloud = lambda _random: odds
    return World(
        1, Profile("ledger", nodes=0, pool=POOL, cloud=cloud, limits=limits, drift=0.0, effect_workers=WORKERS)
    )


def launch_nodes(tx: Tx, numbers: Iterable[int]) -> None:
    for number in numbers:
        machines.record_launch(tx, LaunchRequest(f"m{number}", "local", "cloud", SPEC, {"vcpu": 4000}))


def nodes(world: World) -> dict[str, str | None]:
    """Return each node's provider ID."""
    with world.committed() as tx:
        return {node.name: node.status.provider_id for node in resources.list_all(tx, "node")}


def live_instance_ids(world: World) -> dict[str, str | None]:
    assert world.machines.cloud is not None
    return {
        instance.request.node: f"{instance.region}/{instance.id}" for instance in world.machines.cloud.live_instances
    }


def kill(world: World) -> None:
    server = world.server
    if server is not None:
        world.kill_server(server)
        world.scheduler.sleep(2.0)
        world.boot()


@pytest.mark.timeout(1800)  # all 1,000 take minutes on a busy machine
def test_each_instance_is_launched_and_terminated_once_despite_lost_responses_and_crashes() -> None:
    world = a_world(Odds(lost=0.05, stillborn=1.0, call_seconds=2.0, late_seconds=20.0, lag_seconds=15.0))
    names = {f"m{number}" for number in range(LAUNCHES)}

    def story() -> None:
        for first in range(0, LAUNCHES, BATCH_SIZE):
            write(world, partial(launch_nodes, numbers=range(first, first + BATCH_SIZE)))
            if first % (LAUNCHES // (KILLS + 1)) < BATCH_SIZE and first:
                kill(world)
        while None in nodes(world).values():
            world.scheduler.sleep(5.0)
        assert nodes(world).keys() == names
        assert nodes(world) == live_instance_ids(world)
        for name in names:
            write(world, partial(_delete, name=name))
        while nodes(world):
            world.scheduler.sleep(5.0)
        assert live_instance_ids(world) == {}

    world.play(story, limit=3_000_000)
    assert world.scheduler.monotonic < 600
    assert world.counts["kills"] == KILLS
    assert world.machines.cloud is not None
    assert Counter(instance.request.node for instance in world.machines.cloud.instances.values()) == Counter(names)


def _delete(tx: Tx, name: str) -> None:
    node = resources.find(tx, Ref("node", name))
    if node is not None:
        resources.request_deletion(tx, node)


@pytest.mark.parametrize("happens", ["now", "late"])
def test_a_node_deleted_during_launch_remains_until_its_instance_is_terminated(happens) -> None:  # type: ignore[no-untyped-def]
    """The launch response is lost, and listings lag by up to 30 seconds."""
    world = a_world(Odds(stillborn=1.0, call_seconds=1.0, lag_seconds=30.0))
    cloud = world.machines.cloud
    assert cloud is not None
    world.machines.settle_seconds = SETTLE_SECONDS
    cloud.faults["launch"].append(Fault("UNKNOWN", happens, late_seconds=32.5))  # between two lookups

    def story() -> None:
        write(world, partial(launch_nodes, numbers=[1]))
        while not cloud.calls["launch"]:
            world.scheduler.sleep(0.01)
        write(world, partial(_delete, name="m1"))
        while nodes(world):
            world.scheduler.sleep(1.0)

    world.play(story)
    assert [instance.ended for instance in cloud.instances.values()] == [True]
    assert world.scheduler.monotonic < 360
