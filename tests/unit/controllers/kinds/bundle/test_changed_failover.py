"""A change of `failover` also applies to the jobs that a rollout has not reached."""

from __future__ import annotations

import pytest

from tests.fixtures.traffic_fleets import three_node_traffic_fleet  # noqa: F401
from tests.support.disrupted_shop import FAILOVER, SHOP, WEB, apply, drain, process
from tests.support.disruptions import active_role

pytestmark = pytest.mark.slow
OFF = {"enabled": False}


def change_during_a_rollout(fleet, before, after):
    """The primary keeps its instance and its old spec, while the backup has the new version."""
    for version, failover in (("1", before), ("2", after)):
        spec = {**FAILOVER, "failover": failover, "update": {"minReadySeconds": 300}}
        apply(fleet, process("web", env={"V": version}), **spec)
    fleet.advance(2)
    primary = fleet.get(WEB)
    assert (primary.spec.env["V"], primary.status.run_generation, primary.status.attempt) == ("1", 1, 1)


def test_a_drain_of_a_held_job_switches_first_once_failover_is_enabled(fleet):
    change_during_a_rollout(fleet, OFF, {"enabled": True})
    drain(fleet, WEB)
    fleet.advance(3)
    assert active_role(fleet, SHOP) == ("backup", "Planned")


@pytest.mark.parametrize(("failover", "seconds"), [(OFF, None), ({"afterSeconds": 2}, 2)])
def test_both_replicas_follow_the_same_setting(fleet, failover, seconds):
    change_during_a_rollout(fleet, {"afterSeconds": 8}, failover)
    assert [job.spec.failover_seconds for job in fleet.list("job")] == [seconds] * 2
