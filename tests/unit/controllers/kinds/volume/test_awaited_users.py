"""A job that another awaits as `completed` is finite work, even without `runToCompletion`."""

from __future__ import annotations

import pytest

from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.disrupted_shop import DB, PG, apply, drain, operate, process, shop


@pytest.fixture(params=["same bundle", "other bundle"])
def instance(request, fleet):
    if request.param == "same bundle":
        shop(fleet, process("report", after={"db": "completed"}))
    else:
        shop(fleet)
        apply(fleet, process("report", after={"shop/db": "completed"}), name="reports")
    fleet.advance(5)
    assert fleet.get(DB).status.phase == "running"
    return fleet.get(DB).status.instance_id


def test_a_volume_move_waits(fleet, instance):
    operate(fleet, "move")
    fleet.advance(30, step=2)
    assert fleet.get(DB).status.instance_id == instance
    assert "has not completed yet" in str(fleet.get(PG).status)


def test_a_drain_waits(fleet, instance):
    drain(fleet, DB, moveVolumes=True)
    fleet.advance(30, step=2)
    assert fleet.get(DB).status.instance_id == instance
    (waiting,) = fleet.list("drain")
    assert "RunningToCompletion" in [job.obstacle for job in waiting.status.jobs]


def test_an_update_does_not_wait(fleet):
    report = process("report", after={"db": "completed"})
    shop(fleet, report)
    fleet.advance(5)
    before = fleet.get(DB).status.instance_id
    shop(fleet, report, db={"env": {"FIXED": "1"}})
    fleet.advance(10)
    assert fleet.get(DB).status.instance_id not in (None, before)
