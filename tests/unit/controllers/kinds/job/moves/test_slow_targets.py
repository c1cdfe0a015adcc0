"""How long a move waits for a new instance that is slow to start."""

from __future__ import annotations

from typing import Any

import pytest

from tests.fixtures.controller_fleets import fleet_that_tolerates_silence  # noqa: F401
from tests.support.elastic_fleet import ElasticFleet
from tests.support.improving import POOL, run

JOB = "job/model/primary/web"


def begin_move(fleet: ElasticFleet, cause: str, strategy: str, grace: int) -> Any:
    entry = {"migrationStrategy": strategy, "readiness": {"tcp": 80, "graceSeconds": grace}}
    fleet.join("a")
    run(fleet, "model", **entry)
    fleet.join("b")
    fleet.becomes_ready = False
    if cause == "drain":
        fleet.apply("drain/a", {"node": "a"})
    else:
        run(fleet, "model", env={"VERSION": "2"}, **entry)
    return fleet.get(JOB).status.move


@pytest.mark.parametrize("cause", ["drain", "update"])
def test_a_move_waits_for_the_readiness_grace_period(fleet: ElasticFleet, cause: str) -> None:
    move = begin_move(fleet, cause, "overlap", grace=900)
    fleet.advance(800, step=100)
    assert fleet.get(JOB).status.move.steps == move.steps
    fleet.agents[move.target_node].report(move.target, state="ready", ready_at=fleet.clock.time)
    fleet.advance(60, step=20)
    assert fleet.get(JOB).status.instance_id == move.target
    assert fleet.condition("bundle/model")[0] == "AllRunning"


@pytest.mark.parametrize(("strategy", "field"), [("overlap", "startingTargetMs"), ("handover", "awaitingTargetMs")])
@pytest.mark.parametrize(("grace", "is_set", "seconds"), [(30, False, 120), (900, False, 900), (900, True, 120)])
def test_the_timeout_is_the_pools_own_or_else_the_longer_one(
    fleet: ElasticFleet, strategy: str, field: str, grace: int, is_set: bool, seconds: int
) -> None:
    fleet.apply(POOL, {"migration": {field if is_set else "placingMs": 120_000}})
    step = begin_move(fleet, "update", strategy, grace).steps[-1]
    assert step.deadline - step.started_at == seconds
    fleet.advance(seconds, step=seconds)
    assert (f"migration.{field}" in fleet.get(JOB).status.failed_replacement.reason) is is_set
