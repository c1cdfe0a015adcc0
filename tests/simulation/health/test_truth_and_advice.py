"""The laws on verdicts and advice hold in outages that few seeds reach, and catch a defect in each of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from rmctl.controllers.kinds.bundle import controller as bundle_controller
from rmctl.controllers.kinds.job.start import volumes as job_volumes
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.controllers.kinds.volume import report as volume_report
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.health.advice_laws import AdviceLaws
from tests.simulation.health.truth_laws import TruthLaws
from tests.simulation.profiles import Profile
from tests.simulation.stories import put, write
from tests.simulation.traffic.failover_laws import active_role
from tests.simulation.watcher import CHECK_SECONDS
from tests.simulation.world import Violation, World
from tests.support.builders import a_bundle, a_job_entry

pytestmark = pytest.mark.slow

SHOP = Ref("bundle", "shop", "default")


def play(story: Callable[[World], None]) -> None:
    world = World(1, Profile("outages", limits=((15, 30),), drift=0.0, volumes=True))
    laws = [TruthLaws(world), AdviceLaws(world)]
    world.feature_laws += laws

    def check() -> None:
        while True:
            world.scheduler.sleep(CHECK_SECONDS)
            for each in laws:
                each.check()

    world.outside.spawn("laws", check)
    world.play(partial(story, world))


def deploy(world: World, bundle: Document) -> None:
    world.scheduler.sleep(3.0)
    write(world, partial(put, SHOP, bundle))
    world.scheduler.sleep(12.0)


@contextmanager
def active_node_isolated(world: World) -> Iterator[str]:
    role = active_role(world.watcher.latest_owner(SHOP))
    (name,) = (process.facts.node for process in world.processes() if process.command.spec.role == role)
    world.node(name).link.cut()
    world.lan.isolated.add(name)
    world.disturb()
    yield name
    world.node(name).link.restore()
    world.lan.isolated.clear()


def lose_data_without_a_backup(world: World) -> None:
    entry = a_job_entry("db", image="db:1", container={"volumes": {"/data": "data"}})
    deploy(world, a_bundle(entry, volumes=[{"name": "data"}], persistentVolumes=True))
    with active_node_isolated(world) as name:
        world.scheduler.sleep(40.0)
        world.client.abandoned.add(name)
        write(world, partial(declare_lost, name))
        world.scheduler.sleep(22.0)


def declare_lost(name: str, tx: Tx) -> None:
    resources.replace(tx, resources.get(tx, Ref("node", name)), annotations={LOST_ANNOTATION: rfc3339(tx.now)})


def lose_one_replica_after_the_other(world: World) -> None:
    entry = a_job_entry("web", requirements={"essential": True})
    deploy(world, a_bundle(entry, resiliencePolicy={"sameNode": "forbid"}, failover={"afterSeconds": 2}))
    with active_node_isolated(world):
        world.scheduler.sleep(5.0)
    world.scheduler.sleep(15.0)
    with active_node_isolated(world):
        world.scheduler.sleep(10.0)


@pytest.mark.parametrize("story", [lose_data_without_a_backup, lose_one_replica_after_the_other])
def test_the_laws_hold(story) -> None:
    play(story)


@pytest.mark.night
def test_lost_data_that_is_reported_as_a_start_is_caught(monkeypatch) -> None:
    monkeypatch.setattr(job_volumes, "_needs_operator", lambda _volume: False)
    with pytest.raises(Violation, match="is said to be merely changing"):
        play(lose_data_without_a_backup)


@pytest.mark.night
def test_advice_to_restore_a_missing_backup_is_caught(monkeypatch) -> None:
    monkeypatch.setattr(volume_report, "_remedy", lambda _builder: "`rmctl volume restore shop/primary/data`")
    with pytest.raises(Violation, match="has no good backup"):
        play(lose_data_without_a_backup)


@pytest.mark.night
def test_a_held_switch_that_is_called_healthy_is_caught(monkeypatch) -> None:
    monkeypatch.setattr(bundle_controller, "with_held_switch", lambda ready, _plan: ready)
    with pytest.raises(Violation, match="is called healthy without switching"):
        play(lose_one_replica_after_the_other)
