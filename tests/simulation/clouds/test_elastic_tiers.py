"""Elastic tiers on the virtual clock: how many instances are launched, how soon, and when they are terminated."""

from __future__ import annotations

from functools import partial

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources import conditions
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.store import events, resources
from rmctl.store.db.transaction import Tx
from tests.simulation.model.cloud import CloudWorld, Odds
from tests.simulation.profiles import TIER, Profile
from tests.simulation.stories import delete, put, until, write
from tests.simulation.world import World
from tests.support.builders import a_job_entry

pytestmark = pytest.mark.slow
BUNDLE, SPARES = Ref("bundle", "many", "default"), Ref("spare-pool", "local")
BOOT, IDLE = 30, 20
"""In seconds."""


@pytest.fixture
def world() -> World:
    tier = {**TIER, "maxNodes": 10, "idleSeconds": IDLE, "provisionTimeoutMs": 600_000, "startupGraceMs": 900_000}
    odds = lambda _random: Odds(call_seconds=1.0, least_boot_seconds=BOOT)
    return World(1, Profile("tiers", nodes=0, pool={"tiers": [tier]}, cloud=odds, limits=((15, 60),), drift=0.0))


@pytest.fixture
def cloud(world: World) -> CloudWorld:
    assert world.machines.cloud is not None
    return world.machines.cloud


def apply_jobs(world: World, count: int) -> None:
    """Apply `count` jobs, five of which fit on one instance."""
    jobs = [a_job_entry(f"j{number}", requirements={"requiredCapacity": 0.8}) for number in range(count)]
    write(world, partial(put, BUNDLE, {"pool": "local", "jobs": jobs}))


def running(world: World) -> int:
    return sum(len(list(node.machine.alive())) for node in world.nodes)


def message(world: World, ref: Ref, condition: str) -> str:
    """Return the condition's message, or an empty string unless its status is True."""
    with world.committed() as tx:
        current = conditions.find(resources.get(tx, ref).status.conditions, condition)
    return current.message if current is not None and current.status == "True" else ""


def test_ten_jobs_that_fit_on_two_machines_get_exactly_two(world: World, cloud: CloudWorld) -> None:
    def story() -> None:
        apply_jobs(world, 10)
        until(world, 45, lambda: running(world) == 10)
        with world.committed() as tx:
            job_events = [event for job in resources.list_all(tx, "job") for event in events.list_for(tx, uid=job.uid)]
        expected = [
            f"assigned to {instance.request.node} (a new instance), tier cloud" for instance in cloud.live_instances
        ]
        assert sorted(event.message for event in job_events if "new instance" in event.message) == sorted(expected)

    world.play(story)
    assert len(cloud.instances) == 2


def test_insufficient_capacity_fails_over_within_seconds_and_backs_off_the_zone(
    world: World, cloud: CloudWorld
) -> None:
    def story() -> None:
        cloud.full = {"zone-a"}
        apply_jobs(world, 1)
        until(world, 5, lambda: bool(cloud.instances))
        apply_jobs(world, 10)
        until(world, 45, lambda: running(world) == 10)

    world.play(story)
    assert (cloud.calls["launch"], [instance.request.zone for instance in cloud.instances.values()]) == (
        3,
        ["zone-b", "zone-b"],
    )


def test_a_spare_that_takes_a_job_is_replaced_within_seconds(world: World, cloud: CloudWorld) -> None:
    def story() -> None:
        shape = {"instanceType": "m", "region": TIER["region"]}
        write(world, partial(put, SPARES, {"pool": "local", "targetCount": 2, "shape": shape}))
        until(world, 45, lambda: bool(message(world, SPARES, "Ready")))
        apply_jobs(world, 1)
        until(world, 2, lambda: len(cloud.instances) == 3)
        assert message(world, SPARES, "Underflow") == "1 of 2 spares, 1 provisioning"
        world.scheduler.sleep(BOOT + 2 * IDLE)

    world.play(story)
    assert [instance.ended for instance in cloud.instances.values()] == [False] * 3


def test_an_instance_is_terminated_if_its_job_is_deleted_during_boot(world: World, cloud: CloudWorld) -> None:
    def story() -> None:
        apply_jobs(world, 1)
        until(world, 5, lambda: bool(cloud.instances))
        write(world, partial(delete, BUNDLE))
        until(world, BOOT + IDLE + 10, lambda: not cloud.live_instances)

    world.play(story)


def uncordon(node: str, tx: Tx) -> None:
    drains.reopen(tx, node, "uncordoned")
    resources.replace(tx, resources.get(tx, Ref("node", node)), annotations={"rmctl/uncordoned": "1"})


def test_the_idle_timeout_of_a_drained_instance_starts_at_its_uncordon(world: World, cloud: CloudWorld) -> None:
    def story() -> None:
        apply_jobs(world, 1)
        until(world, 45, lambda: running(world) == 1)
        write(world, partial(delete, BUNDLE))
        until(world, 15, lambda: running(world) == 0)
        (node,) = world.nodes
        write(world, lambda tx: drains.request(tx, node.name, {"whenEmpty": "keep"}))
        world.scheduler.sleep(2 * IDLE)
        write(world, partial(uncordon, node.name))
        world.scheduler.sleep(IDLE - 1)
        assert len(cloud.live_instances) == 1
        until(world, 10, lambda: not cloud.live_instances)

    world.play(story)


@pytest.mark.parametrize("cancelled", [False, True])
def test_a_stalled_drain_does_not_retain_an_instance_once_it_is_empty(
    world: World, cloud: CloudWorld, cancelled: bool
) -> None:
    def story() -> None:
        apply_jobs(world, 1)
        until(world, 45, lambda: running(world) == 1)
        cloud.full = {"zone-a", "zone-b", "zone-c"}
        (node,) = world.nodes
        write(world, lambda tx: drains.request(tx, node.name, {"timeoutMs": 5000}))
        until(world, 15, lambda: bool(message(world, Ref("drain", node.name), "Stalled")))
        if cancelled:
            write(world, partial(uncordon, node.name))
        write(world, partial(delete, BUNDLE))
        until(world, IDLE + 20, lambda: not cloud.live_instances)

    world.play(story)


@pytest.mark.parametrize("seed", range(6))
def test_an_evicted_job_restarts_within_seconds_without_counting_as_a_restart(seed: int) -> None:
    """The seeds vary whether the job's reconcile and its stop come before or after the termination."""
    tier = {**TIER, "maxNodes": 2, "idleSeconds": 600}
    odds = lambda _random: Odds(call_seconds=0.01, least_boot_seconds=1)
    world = World(seed, Profile("evict", nodes=0, pool={"tiers": [tier]}, cloud=odds, limits=((15, 60),), drift=0.0))
    filler = Ref("bundle", "filler", "default")
    jobs = [a_job_entry("j", requirements={"requiredCapacity": 3, "maxRestartsPerHour": 0})]

    def status() -> JobStatus:
        return next(job.status for job in world.watcher.jobs.values() if job.spec.bundle == BUNDLE.name)

    def story() -> None:
        for bundle in (BUNDLE, filler):
            write(world, partial(put, bundle, {"pool": "local", "jobs": jobs}))
        until(world, 60, lambda: running(world) == 2)
        write(world, partial(delete, filler))
        until(world, 30, lambda: len(world.watcher.jobs) == 1 and status().phase == "running")
        node = status().node or ""
        write(world, lambda tx: drains.request(tx, node, {"timeoutMs": 0, "force": True, "reason": "test"}))
        until(world, 5, lambda: status().node != node and status().phase == "running")

    world.play(story)
    last, restarts = status().last_exit, status().restarts
    assert (last and last.cause, restarts.last_hour, restarts.moved) == ("evicted", 0, 1)
