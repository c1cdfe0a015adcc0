"""Under random faults, a successful launch creates exactly one instance, and a failed launch creates none."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest

from rmctl.controllers.cloud.provider_requests import MachineRequest, launch_effect
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Applied, EffectRecord
from rmctl.store import effects
from tests.simulation.model.cloud import CloudWorld, Odds, SimulatedCloud
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler
from tests.support.cloud_stage import cloud_stage
from tests.support.sampling import share

REQUEST = MachineRequest(
    node="m1", pool="local", tier="cloud", region="eu-central-1", instance_type="m5.large", image="ami-1"
)
LAUNCHES = 40
ODDS = Odds(lost=0.4, throttled=0.1, late_seconds=150.0, lag_seconds=100.0)
"""The maximum call delay plus the listing lag is less than `SETTLE_SECONDS`."""


@pytest.mark.parametrize("seed", range(share(15)))
@pytest.mark.slow
def test_instances_eventually_match_the_effect_records(seed: int, tmp_path: Path) -> None:
    """The faults are insufficient capacity, cancelled effects and server restarts."""
    random = Random(seed)
    with cloud_stage("simulated", tmp_path) as stage:
        stage.clock.draws = random
        stage.world.odds = ODDS
        for number in range(LAUNCHES):
            stage.launch(number)
        keys = [f"run/{number}" for number in range(LAUNCHES)]
        while not all(stage.get_effect(key).final for key in keys):
            stage.world.full = {"zone-a"} if random.random() < 0.3 else set()
            if random.random() < 0.05:
                stage.restart()
            indeterminate = [key for key in keys if stage.get_effect(key).state == "indeterminate"]
            if indeterminate and random.random() < 0.5:
                stage.store.write(partial(effects.withdraw, uid=stage.node.uid, key=random.choice(indeterminate)))
            stage.attempt()
            stage.clock.time += random.choice([1.0, 5.0, 20.0])
        stage.clock.time += 1000.0
        applied = {stage.get_effect(key).external_ref for key in keys if stage.get_effect(key).state == "applied"}
        assert {f"{machine.region}/{machine.id}" for machine in stage.world.live_instances} == applied
        assert 0 < len(applied) < LAUNCHES


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_attempts_launch_one_instance(seed: int) -> None:
    """The attempts are simulation tasks, which the scheduler can interleave during any cloud call."""
    scheduler = Scheduler(seed)
    world = CloudWorld(Simulated(scheduler, "cloud"), Odds(call_seconds=30.0, lag_seconds=60.0))
    driver = MachineDriver(
        SimulatedCloud(world), Simulated(scheduler, "server"), fleet="fleet", join_token=lambda effect: effect
    )
    launch = launch_effect("aws", 1, REQUEST)
    record = EffectRecord(
        uid="u",
        key=launch.key,
        owner=Ref("node", "m1"),
        kind=launch.kind,
        provider="aws",
        target="m1",
        generation=1,
        fingerprint=launch.fingerprint,
        request=launch.request,
        state="pending",
        attempts=1,
        created_at=scheduler.now,
    )
    results: list[object] = []
    for attempt in range(1, 9):
        again = replace(record, attempts=attempt)
        scheduler.spawn(f"call-{attempt}", lambda again=again: results.append(driver.apply(again)))  # type: ignore[misc]
    scheduler.run(lambda: len(results) == 8, limit=10_000)
    (instance_id,) = world.instances
    assert results == [Applied(f"eu-central-1/{instance_id}")] * 8
