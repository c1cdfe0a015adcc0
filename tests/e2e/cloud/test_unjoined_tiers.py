"""A tier backs off while no instance with its settings has ever joined."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from rmctl.api.http.operations.reconcile import reconcile_now
from rmctl.controllers.planning.replay import DECISIONS, replay
from rmctl.controllers.providers.machines.cloud import TIER_TAG
from rmctl.resources.durations import HOUR
from rmctl.resources.model import updated
from rmctl.store import events, resources
from tests.support.builders import POOL, a_bundle
from tests.support.cloud_fleet import JOB, CloudFleet, cloud_fleet
from tests.support.cloud_stage import Clouds
from tests.support.improving import PATIENT

STEP = 300
SPARES = {"pool": "local", "targetCount": 2, "shape": {"instanceType": "m5.large", "region": "eu-central-1"}}
REMEDY = "to try again now, run `rmctl reconcile pool/local`"


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[CloudFleet]:
    with cloud_fleet(tmp_path, clouds, "aws") as fleet:
        fleet.boots = lambda _machine: False
        fleet.deploy(fleet.tier("cloud", idleSeconds=5), disconnect=PATIENT)
        yield fleet


def back_off(fleet: CloudFleet) -> None:
    fleet.run(HOUR, until=lambda: REMEDY in fleet.condition(JOB)[1], step=STEP)
    fleet.run(2 * STEP, step=STEP)


def test_launches_slow_down_to_one_in_six_hours_and_the_job_and_the_spares_say_why(fleet: CloudFleet) -> None:
    fleet.apply("spare-pool/local", SPARES)
    fleet.run(23 * HOUR, step=2 * STEP)
    times = [instance.launched_at for instance in fleet.cloud.instances.values()]
    assert [(later - earlier) // 1800 / 2 for earlier, later in pairwise(times)] == [0, 0, 0.5, 1, 2, 4, 6, 6]
    for name in (JOB, "spare-pool/local"):
        assert "no instance with its settings has ever joined" in fleet.condition(name)[1]
        assert REMEDY in fleet.condition(name)[1]
    assert fleet.degraded()[0] == "BootTimeout"


@pytest.mark.parametrize("remedy", ["reconcile", "new settings", "later tier"])
def test_the_job_starts_without_waiting_for_the_backoff(fleet: CloudFleet, remedy: str) -> None:
    back_off(fleet)
    assert len(fleet.cloud.instances) == 3
    fleet.boots = lambda machine: remedy != "later tier" or machine.tags[TIER_TAG] == "later"
    if remedy == "reconcile":
        fleet.write(lambda tx: reconcile_now(tx, POOL))
    elif remedy == "new settings":
        fleet.apply("pool/local", {"tiers": [fleet.tier("cloud", machine={"image": "ami-03cf127a"})]})
    else:
        fleet.apply("pool/local", {"tiers": [fleet.tier("cloud"), fleet.tier("later")]})
    fleet.run(45, until=fleet.is_running)
    with fleet.store.read() as tx:
        latest = max(event.id for event in events.list_for(tx, limit=1000) if event.type in DECISIONS)
        assert replay(tx, latest, fleet.manager.fleet).equal is not False


@pytest.mark.parametrize("excuse", ["joined before", "upgraded", "server restarts"])
def test_missed_deadlines_that_say_nothing_about_the_settings_do_not_count(fleet: CloudFleet, excuse: str) -> None:
    if excuse == "joined before":
        fleet.boots = lambda _machine: len(fleet.cloud.instances) == 1
        fleet.run(60, until=fleet.is_running)
        fleet.delete("bundle/b")
        fleet.run(STEP, until=lambda: not fleet.cloud.live_instances)
        fleet.apply("bundle/b", a_bundle())
    elif excuse == "upgraded":
        pool = fleet.get(POOL)
        status = updated(pool.status, tiers=(updated(pool.status.tiers[0], joins=None),))
        fleet.write(lambda tx: resources.replace_status(tx, pool, status))
    for _ in range(13):
        fleet.run(STEP, step=STEP)
        if excuse == "server restarts":
            fleet.restart_server()
    assert len(fleet.cloud.instances) >= 5
