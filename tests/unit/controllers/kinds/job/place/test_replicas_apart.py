"""Replicas and members get different machines without being asked to."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.array_fleet import array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import SMALL, a_tier

FIXED = a_pool()["tiers"][0]


@pytest.fixture
def fleet(tmp_path, clouds):
    with array_fleet(tmp_path, clouds) as instance:
        yield instance


def deploy(fleet, bundle=(), **fields):
    entry = a_job_entry(requirements={"requiredCapacity": 0.1}, **fields)
    fleet.apply("bundle/b", a_bundle(entry, **dict(bundle)))
    fleet.advance(1)
    fleet.wait(fleet.is_running, 120)


def jobs_per_node(fleet):
    return sorted(Counter(job.status.node for job in fleet.list("job")).values())


@pytest.mark.req("F106")
@pytest.mark.parametrize(
    ("policy", "nodes", "expected", "degraded"),
    [({}, "abc", [1, 1], None), ({}, "a", [2], "SameNode"), ({"sameNode": "allow"}, "abc", [2], None)],
)
def test_a_backup_avoids_its_primarys_node_unless_that_is_allowed(fleet, policy, nodes, expected, degraded):
    fleet.apply("pool/local", a_pool())
    for node in nodes:
        fleet.join(node)
    deploy(fleet, {"resiliencePolicy": policy})
    assert jobs_per_node(fleet) == expected
    assert (fleet.condition("bundle/b", "ResilienceDegraded") or (None,))[0] == degraded


@pytest.mark.parametrize(("nodes", "returns"), [("ab", True), ("abc", False)])
def test_a_crashed_member_avoids_its_node_but_not_by_joining_another_member(fleet, nodes, returns):
    fleet.apply("pool/local", a_pool())
    for node in nodes:
        fleet.join(node)
    deploy(fleet, count=2)
    job = fleet.list("job")[0]
    fleet.exit(str(job.ref), 1)
    fleet.wait(fleet.is_running, 60)
    assert jobs_per_node(fleet) == [1, 1]
    assert (fleet.get(str(job.ref)).status.node == job.status.node) == returns


def test_a_backup_gets_an_instance_of_its_own(fleet):
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    deploy(fleet, {"resiliencePolicy": {}})
    assert jobs_per_node(fleet) == [1, 1]


@pytest.mark.parametrize(
    ("tier", "fields", "expected"),
    [
        ({}, {}, [1, 2]),
        ({"maxNodes": 3}, {}, [1, 2]),
        ({"maxNodes": 2}, {}, [3]),
        ({"maxNodes": 1}, {}, [3]),
        ({"candidateInstanceTypes": [SMALL | {"gpus": [{"model": "T4", "count": 1}]}]}, {}, [3]),
        ({}, {"runToCompletion": True}, [3]),
    ],
)
def test_a_service_launches_one_more_instance_for_its_members(fleet, tier, fields, expected):
    fleet.apply("pool/local", a_pool(tiers=[a_tier(**tier)]))
    deploy(fleet, count=3, **fields)
    assert jobs_per_node(fleet) == expected
    assert len(fleet.cloud.live_instances) == len(expected)


def test_members_share_an_instance_after_a_failed_launch(fleet):
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    deploy(fleet)
    fleet.cloud.sold_out_tiers.add("spot")
    deploy(fleet, count=3)
    assert jobs_per_node(fleet) == [3]


def test_a_recovering_member_does_not_wait_for_a_launch(fleet):
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    deploy(fleet, count=2)
    first, second = (job.status.node for job in fleet.list("job"))
    fleet.cloud.end(fleet.agents[second].machine.id, "RECLAIMED")
    fleet.wait(lambda: fleet.get("job/b/primary/web-2").status.node != second, 120)
    fleet.wait(fleet.is_running, 120)
    assert {job.status.node for job in fleet.list("job")} == {first}


def test_finite_work_restarts_as_soon_as_its_instance_is_gone(fleet):
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    deploy(fleet, timeLimitSeconds=9999)
    (before,) = (job.status for job in fleet.list("job"))
    fleet.cloud.end(fleet.agents[before.node].machine.id, "RECLAIMED")
    fleet.wait(lambda: fleet.is_running() and fleet.list("job")[0].status.node != before.node, 180)


def test_a_fixed_tier_with_room_launches_nothing(fleet):
    fleet.apply("pool/local", a_pool(tiers=[FIXED, a_tier()]))
    fleet.join("a")
    deploy(fleet, count=3)
    assert (jobs_per_node(fleet), fleet.cloud.live_instances) == ([3], [])


def test_an_array_launches_no_instance_to_spread_its_tasks(fleet):
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    fleet.hold_tasks()
    deploy(fleet, tasks=3, count=3)
    assert (fleet.list("job")[0].status.tasks.running, len(fleet.cloud.live_instances)) == (3, 1)
