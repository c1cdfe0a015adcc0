"""No job is scheduled on a node whose tier was renamed or removed, so such a node is no spare."""

from __future__ import annotations

from typing import Any

import pytest

from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_pool
from tests.support.elastic_fleet import BOOT_SECONDS, FIXED, ElasticFleet, a_tier
from tests.support.improving import POOL, play, rent

SPARES, JOB = "spare-pool/local", "job/a/primary/web"
SHAPE = {"instanceType": "m5.large", "region": "eu-central-1"}
OUTDATED = {"disruption": {"improve": ["outdated"], "quietSeconds": 0}}
NO_NEW_JOBS = "on which no job will be scheduled. Running jobs are not stopped."
INSTANCES = "Each instance is terminated once it has been idle for 10m."


def set_tiers(fleet: ElasticFleet, *names: str, fixed: Any = FIXED, **pool: Any) -> tuple[str, ...]:
    return ApiUser(fleet).apply(POOL, a_pool(tiers=[fixed, *map(a_tier, names)], **pool)).warnings


def keep_spare(fleet: ElasticFleet, seconds: float = BOOT_SECONDS + 5, **fields: Any) -> None:
    fleet.apply(SPARES, {"pool": "local", "targetCount": 1, "shape": SHAPE, **fields})
    fleet.advance(seconds, step=5)


def instances(fleet: ElasticFleet) -> list[tuple[str, bool]]:
    """Return each instance's tier, and whether it is a spare."""
    nodes = sorted((node.spec.tier, node.is_spare) for node in fleet.list("node"))
    assert len(nodes) == len(fleet.cloud.live_instances)
    return nodes


@pytest.mark.parametrize(
    ("before", "seconds", "pool"),
    [(["old"], 15, {}), (["old", "new"], 15, {}), (["old"], 2, {}), (["old"], 15, OUTDATED)],
    ids=["renamed", "removed", "booting", "with the planner"],
)
def test_a_spare_is_replaced_in_a_current_tier(fleet: ElasticFleet, before, seconds, pool) -> None:
    set_tiers(fleet, *before, **pool)
    keep_spare(fleet, seconds)
    set_tiers(fleet, "new", **pool)
    assert fleet.condition(SPARES) == ("Provisioning", "has 0 of 1 spare, 1 provisioning")
    play(fleet, 2, pause=60)
    assert instances(fleet) == [("new", True)]
    assert len(fleet.cloud.instances) == 2
    assert fleet.get(SPARES).status.replaced_at == ()
    (spare,) = fleet.list("node")
    assert rent(fleet, a=2) == spare.name


@pytest.mark.parametrize(
    ("after", "fields", "reason"), [([], {}, "NoElasticTier"), (["new"], {"tiers": ["old"]}, "InvalidShape")]
)
def test_a_spare_is_terminated_even_if_it_cannot_be_replaced(fleet: ElasticFleet, after, fields, reason) -> None:
    set_tiers(fleet, "old")
    keep_spare(fleet, **fields)
    set_tiers(fleet, *after)
    fleet.advance(120, step=10)
    assert instances(fleet) == []
    assert fleet.condition(SPARES, "Stalled")[0] == reason


def test_a_spare_that_has_taken_a_job_keeps_running_it(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "old")
    keep_spare(fleet)
    rent(fleet, a=2)
    fleet.advance(30, step=5)
    instance = fleet.get(JOB).status.instance_id
    assert set_tiers(fleet, "new") == (
        (
            f"removed tier old still has 2 nodes, {NO_NEW_JOBS} {INSTANCES} "
            "spare-pool/local will terminate 1 unused spare now, and refill from its remaining tiers"
        ),
    )
    fleet.advance(900, step=30)
    assert instances(fleet) == [("new", True), ("old", False)]
    assert fleet.get(JOB).status.instance_id == instance
    assert fleet.is_running()


def test_apply_warns_only_of_a_removed_tier_that_has_nodes(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "old", "empty")
    rent(fleet, a=2)
    assert set_tiers(fleet, "old") == ()
    assert set_tiers(fleet, "new") == (f"removed tier old still has 1 node, {NO_NEW_JOBS} {INSTANCES[:-1]}",)
    fleet.delete("bundle/a")
    fleet.advance(660, step=30)
    assert instances(fleet) == []


def test_apply_warns_of_self_registered_nodes_that_lose_their_tier(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud")
    fleet.join("n1", vcpu=2)
    fleet.join("n2", vcpu=2)
    fleet.apply("node/n2", {"tier": "own"})
    warning = f"removed tier own still has 1 node, {NO_NEW_JOBS} To use a self-registered node, change its spec.tier"
    assert set_tiers(fleet, "cloud", fixed=FIXED | {"name": "racks"}) == (warning,)
    fleet.apply("node/n2", {"tier": "racks"})
    assert {rent(fleet, a=2), rent(fleet, b=2)} == {"n1", "n2"}
