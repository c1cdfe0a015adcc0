"""`resiliencePolicy.bothInterruptible`, on instances that take two minutes to boot."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.instants import rfc3339
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import FIXED, SMALL, ZONES, ElasticFleet, a_tier
from tests.support.improving import OVERLAP, POOL, findings, history, improve, let_planner_finish

SPOT = a_tier("spot", launchMode="spot", candidateInstanceTypes=[SMALL | {"pricePerHour": 0.03}])
ON_DEMAND = a_tier("on-demand", zones=[ZONES[1]])
RULE = {"bothInterruptible": "forbid"}


@pytest.fixture(autouse=True)
def slow_boots(fleet: ElasticFleet) -> None:
    fleet.boot_seconds = 120


def a_channel(*names: str, **policy: str) -> Any:
    entries = (a_job_entry(name, requirements={"requiredCapacity": 2}, **OVERLAP) for name in names or ["web"])
    return a_bundle(*entries, resiliencePolicy={"sameNode": "forbid", **policy})


def start(fleet: ElasticFleet, channel: Any, names: str = "a") -> list[str]:
    warnings = [text for name in names for text in ApiUser(fleet).apply(f"bundle/{name}", channel).warnings]
    fleet.advance(240, step=60)
    assert fleet.is_running()
    return warnings


def tiers(fleet: ElasticFleet, bundle: str = "a") -> list[str]:
    """The primary's tiers come first."""
    jobs = sorted((job for job in fleet.list("job") if job.spec.bundle == bundle), key=lambda job: job.spec.index)
    return [job.status.tier for job in jobs]


def degradation(fleet: ElasticFleet) -> tuple[str, str]:
    return fleet.condition("bundle/a", "ResilienceDegraded") or ("Compliant", "")


def test_each_channel_gets_one_spot_instance_and_one_that_is_durable(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [SPOT | {"maxNodes": 3}, ON_DEMAND]})
    assert start(fleet, a_channel(**RULE), "abc") == []
    assert [tiers(fleet, name) for name in "abc"] == [["spot", "on-demand"]] * 3


def test_a_whole_replica_stays_off_spot_even_if_it_has_free_capacity(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [SPOT, ON_DEMAND]})
    start(fleet, a_bundle(a_job_entry("web"), a_job_entry("captions"), resiliencePolicy=RULE))
    assert tiers(fleet) == ["spot", "spot", "on-demand", "on-demand"]


def test_the_rule_follows_the_reliability_of_a_tier(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [FIXED | {"reliability": "interruptible"}, SPOT | {"reliability": "durable"}]})
    fleet.join("one")
    fleet.join("two")
    start(fleet, a_channel(**RULE))
    assert tiers(fleet) == ["own", "spot"]


@pytest.mark.parametrize(("policy", "tier"), [(RULE, "on-demand"), ({}, "spot")], ids=["forbid", "unset"])
def test_a_primary_that_loses_its_durable_node_joins_its_backup_on_spot_only_if_it_may(
    fleet: ElasticFleet, policy: Any, tier: str
) -> None:
    fleet.apply(POOL, {"tiers": [FIXED, SPOT, ON_DEMAND]})
    fleet.join("only")
    start(fleet, a_channel(**policy))
    assert tiers(fleet) == ["own", "spot"]
    fleet.disconnect("only")
    fleet.advance(300, step=30)
    assert fleet.is_running()
    assert tiers(fleet) == [tier, "spot"]


@pytest.mark.parametrize(
    "names", [["web"], pytest.param(["web", "captions"], marks=pytest.mark.night)], ids=["one job", "two jobs"]
)
def test_both_replicas_use_spot_in_a_shortage_until_separate_can_part_them(fleet: ElasticFleet, names: Any) -> None:
    fleet.cloud.full.add(ZONES[1])
    fleet.apply(POOL, {"tiers": [SPOT, ON_DEMAND]})
    start(fleet, a_channel(*names, **RULE))
    assert set(tiers(fleet)) == {"spot"}
    assert degradation(fleet)[0] == "InterruptiblePrimary"
    assert "If the pool has a durable node, run `rmctl migrate a/backup/" in degradation(fleet)[1]
    assert "`disruption.improve: [separate]`" in degradation(fleet)[1]
    fleet.cloud.full.clear()
    fleet.advance(900, step=300)
    improve(fleet, "separate", "earlierTier")
    let_planner_finish(fleet)
    assert tiers(fleet) == ["spot"] * len(names) + ["on-demand"] * len(names)
    assert history(fleet) == [("separate", "done")] * len(names)
    assert findings(fleet)[0] == "no bundle breaks a resilience rule"


@pytest.mark.parametrize("pool", ["local", "other"])
def test_separate_names_a_degraded_bundle_and_moves_it_only_once_it_sets_the_rule(
    fleet: ElasticFleet, pool: str
) -> None:
    for name in ("local", "other"):
        fleet.apply(f"pool/{name}", {"tiers": [SPOT, ON_DEMAND], "disruption": {"improve": ["separate"]}})
    start(fleet, a_channel(pool=pool))
    let_planner_finish(fleet)
    (finding,) = findings(fleet)
    assert "bundle/a is degraded: InterruptiblePrimary" in finding
    assert finding.endswith("set resiliencePolicy.bothInterruptible to forbid")
    assert tiers(fleet) == ["spot", "spot"]
    ApiUser(fleet).apply("bundle/a", a_channel(pool=pool, **RULE))
    let_planner_finish(fleet)
    assert tiers(fleet) == ["spot", "on-demand"]
    assert fleet.get("job/a/primary/web").status.attempt == 1


def test_separate_names_a_bundle_whose_backup_is_down(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [ON_DEMAND | {"maxNodes": 1}]})
    fleet.apply("bundle/a", a_channel())
    improve(fleet, "separate")
    let_planner_finish(fleet)
    assert findings(fleet)[0].endswith("bundle/a is degraded: BackupNotRunning: web")


@pytest.mark.parametrize(
    "before", [[], pytest.param([FIXED], marks=pytest.mark.night)], ids=["spot first", "no own machine"]
)
def test_apply_offers_the_rule_and_its_remedy_works(fleet: ElasticFleet, before: Any) -> None:
    fleet.apply(POOL, {"tiers": [*before, SPOT, ON_DEMAND]})
    (warning,) = start(fleet, a_channel())
    assert warning == (
        "both replicas would start in tier spot, so they could be reclaimed together. Set "
        "resiliencePolicy.bothInterruptible to forbid. If the backup has started by then, also run "
        "`rmctl restart bundle/a`"
    )
    ApiUser(fleet).apply("bundle/a", a_channel(**RULE))
    fleet.apply("bundle/a", {"restartedAt": rfc3339(fleet.clock.time)})
    fleet.advance(300, step=30)
    assert tiers(fleet) == ["spot", "on-demand"]
    assert degradation(fleet)[0] == "Compliant"


@pytest.mark.parametrize(
    ("policy", "rest"), [(RULE, ""), ({}, ", and set resiliencePolicy.bothInterruptible to forbid")]
)
def test_apply_asks_for_a_durable_tier_if_the_pool_has_none(fleet: ElasticFleet, policy: Any, rest: str) -> None:
    fleet.apply(POOL, {"tiers": [SPOT]})
    (warning,) = ApiUser(fleet).apply("bundle/a", a_channel(**policy)).warnings
    assert f"Add durable capacity, such as an on-demand tier, to pool local{rest}. If" in warning
