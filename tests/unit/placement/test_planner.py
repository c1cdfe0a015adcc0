"""The planner tries tiers in order, then places the job, launches an instance, or reports it as unschedulable."""

from dataclasses import replace

import pytest

from rmctl.placement import (
    Amounts,
    Forbid,
    Placed,
    PoolPolicy,
    Provision,
    Shape,
    TierPolicy,
    Unschedulable,
    capability_labels,
    plan,
)
from tests.support.placement_worlds import LOCAL, ONE_TIER, a_claim, a_fleet, a_node, a_request, vcpu

SMALL = Shape("m5.large", vcpu(2, 2, 8192))
LARGE = Shape("m5.xlarge", vcpu(4, 4, 16384))
NVENC = Shape("g4dn.xlarge", vcpu(4, 4, 16384), capability_labels(("nvenc",)))
RESERVED = TierPolicy(name="reserved", kind="aws", elastic=True, shapes=(SMALL, LARGE), max_nodes=2)
ON_DEMAND = TierPolicy(name="on-demand", kind="aws", elastic=True, shapes=(LARGE, NVENC))
CLOUD = PoolPolicy(tiers=(RESERVED, ON_DEMAND), provisioning=True)
MIXED = PoolPolicy(tiers=(LOCAL, ON_DEMAND), provisioning=True)
TWO_FIXED = PoolPolicy(tiers=(TierPolicy(name="near"), TierPolicy(name="far")))


def outcome_of(request, fleet, policy=ONE_TIER):
    return plan(request, fleet, policy).outcome


def in_tier(tier, *names, **fields):
    return [a_node(name, tier=tier, cloud="aws", **fields) for name in names]


@pytest.mark.req("F4", "F152")
def test_one_tier_is_enough():
    assert outcome_of(a_request(), a_fleet(a_node("a"))) == Placed("a", "local")


@pytest.mark.req("F2", "F3")
def test_the_first_tier_that_fits_wins_and_later_tiers_are_skipped():
    fleet = a_fleet(*in_tier("far", "a"), *in_tier("near", "b"))
    result = plan(a_request(), fleet, TWO_FIXED)
    assert result.outcome == Placed("b", "near")
    assert [(tier.tier, tier.looked_at, tier.nodes, tier.feasible) for tier in result.tiers] == [
        ("near", True, 1, 1),
        ("far", False, 1, 0),
    ]


@pytest.mark.req("F172")
def test_a_full_tier_falls_through_to_the_next():
    fleet = a_fleet(*in_tier("near", "a", has=1), *in_tier("far", "b"))
    assert outcome_of(a_request(ask=2), fleet, TWO_FIXED) == Placed("b", "far")


@pytest.mark.req("F173", "FA59")
def test_with_all_tiers_exhausted_there_is_no_capacity():
    fleet = a_fleet(*in_tier("near", "a", has=1), *in_tier("far", "b", has=1))
    assert outcome_of(a_request(ask=2), fleet, TWO_FIXED) == Unschedulable(
        "no node fits: 2 nodes have 1 vCPU free, 2 needed", "noCapacityInAnyPool"
    )


@pytest.mark.req("F170")
@pytest.mark.parametrize(
    ("request_", "shape"),
    [
        (a_request(ask=1), SMALL),
        (a_request(ask=3), LARGE),
        (a_request(ask=vcpu(1, 4)), LARGE),
        (a_request(ask=1, room=vcpu(3)), LARGE),
    ],
)
def test_the_first_shape_that_fits_is_launched(request_, shape):
    assert outcome_of(request_, a_fleet(), CLOUD) == Provision("reserved", shape)


@pytest.mark.req("F170")
def test_a_shape_must_have_the_required_labels():
    assert outcome_of(a_request(labels={"rmctl/cap.nvenc": "*"}), a_fleet(), CLOUD) == Provision("on-demand", NVENC)


@pytest.mark.req("F170")
def test_a_tier_at_max_nodes_falls_through_to_the_next():
    fleet = a_fleet(*in_tier("reserved", "a", has=1), *in_tier("reserved", "b", has=1, booted=False))
    result = plan(a_request(ask=2), fleet, CLOUD)
    assert (result.outcome, result.tiers[0].no_machine) == (
        Provision("on-demand", LARGE),
        "it is at its node limit (2 of 2)",
    )


@pytest.mark.req("F171")
def test_a_pinned_request_launches_no_instance():
    result = plan(a_request(pin="x"), a_fleet(*in_tier("reserved", "a")), CLOUD)
    assert result.outcome == Unschedulable("no node fits: 1 node is excluded: the job is pinned to x")
    assert {tier.no_machine for tier in result.tiers} == {"the job is pinned to x"}


@pytest.mark.req("F174")
def test_an_existing_node_wins_over_a_new_instance_in_its_tier():
    assert outcome_of(a_request(), a_fleet(*in_tier("reserved", "a")), CLOUD) == Placed("a", "reserved")


@pytest.mark.req("F175")
def test_a_new_instance_wins_over_a_node_in_a_later_tier():
    assert outcome_of(a_request(), a_fleet(*in_tier("on-demand", "a")), CLOUD) == Provision("reserved", SMALL)


def test_an_elastic_tier_reports_that_provisioning_is_disabled():
    policy = replace(CLOUD, provisioning=False)
    result = plan(a_request(), a_fleet(*in_tier("on-demand", "a")), policy)
    assert (result.outcome, result.tiers[0].no_machine) == (
        Placed("a", "on-demand"),
        "the server cannot launch instances",
    )
    assert outcome_of(a_request(), a_fleet(), policy) == Unschedulable("the pool has no nodes")


def test_each_tier_reports_why_it_launches_no_instance():
    fleet = a_fleet(*in_tier("reserved", "a", "b"))
    result = plan(a_request(ask=6), fleet, CLOUD)
    xlarge = "an empty m5.xlarge has 4 vCPU free, 6 needed"
    assert [tier.no_machine for tier in result.tiers] == [
        f"it is at its node limit (2 of 2); an empty m5.large has 2 vCPU free, 6 needed; {xlarge}",
        f"{xlarge}; an empty g4dn.xlarge has 4 vCPU free, 6 needed",
    ]
    assert plan(a_request(ask=6), a_fleet(a_node("a")), ONE_TIER).tiers[0].no_machine == "fixed"


def test_a_job_that_must_join_its_group_launches_no_instance():
    fleet = a_fleet(*in_tier("reserved", "a", has=1), claims=[a_claim("a", "ch/primary/origin")])
    result = plan(a_request(ask=1, together=["ch/primary/origin"]), fleet, CLOUD)
    assert result.outcome == Unschedulable("no node fits: 1 node has 0 vCPU free, 1 needed")
    assert result.tiers[0].no_machine == "the job must run with ch/primary/origin on a"


def test_a_hard_zone_rule_restricts_the_launch_zones():
    tier = replace(ON_DEMAND, zones=("z1", "z2"))
    policy = PoolPolicy(tiers=(tier,), provisioning=True)
    fleet = a_fleet(*in_tier("on-demand", "a", has=1, zone="z2"), claims=[a_claim("a", "ch/primary/origin")])
    beside = a_request(same_zone="hard", peers=["ch/primary/origin"])
    assert outcome_of(beside, fleet, policy) == Provision("on-demand", LARGE, ("z2",))
    elsewhere = PoolPolicy(tiers=(replace(tier, zones=("z1",)),), provisioning=True)
    no_machine = plan(beside, fleet, elsewhere).tiers[0].no_machine
    assert no_machine == "the job must run in the same zone as its peers, and the tier does not cover that zone"


def test_a_node_in_an_unknown_tier_is_rejected_with_the_tier_name():
    assert outcome_of(a_request(), a_fleet(a_node("a", tier="gold"))) == Unschedulable(
        "no node fits: 1 node is in tier gold, which the pool does not define"
    )


FORBID_A = Forbid(nodes=frozenset({"a"}))


def a_backup(**fields):
    return a_request("ch/backup/encode", **fields)


@pytest.mark.req("F107", "F109", "FA1")
def test_a_forbid_rule_is_a_soft_constraint():
    result = plan(a_backup(forbid=FORBID_A), a_fleet(a_node("a")), ONE_TIER)
    assert result.outcome == Placed("a", "local", ("sameNode",))


@pytest.mark.req("F108", "FA1")
def test_a_compliant_node_in_a_later_tier_wins_over_violating_a_forbid_rule():
    fleet = a_fleet(*in_tier("near", "a"), *in_tier("far", "b"))
    assert outcome_of(a_backup(forbid=FORBID_A), fleet, TWO_FIXED) == Placed("b", "far")


@pytest.mark.req("F108", "FA1")
def test_a_new_instance_wins_over_violating_a_forbid_rule():
    fleet = a_fleet(*in_tier("reserved", "a"))
    assert outcome_of(a_backup(forbid=FORBID_A), fleet, CLOUD) == Provision("reserved", SMALL)


@pytest.mark.req("FA1")
def test_a_new_instance_in_the_forbidden_cloud_is_a_last_resort():
    fleet = a_fleet(*in_tier("on-demand", "a"), a_node("b"))
    forbid = Forbid(clouds=frozenset({"aws"}))
    policy = replace(CLOUD, tiers=(*CLOUD.tiers, LOCAL))
    assert outcome_of(a_backup(forbid=forbid), fleet, policy) == Placed("b", "local")
    assert outcome_of(a_backup(forbid=forbid), a_fleet(), policy) == Provision("reserved", SMALL, (), ("sameCloud",))


@pytest.mark.req("FA1")
def test_a_new_instance_avoids_the_forbidden_zone_if_its_tier_has_another():
    forbid = Forbid(zones=frozenset({"z1"}))
    tier = replace(ON_DEMAND, zones=("z1", "z2", "z3"))
    assert outcome_of(a_backup(forbid=forbid), a_fleet(), PoolPolicy(tiers=(tier,), provisioning=True)) == Provision(
        "on-demand", LARGE, ("z2", "z3")
    )
    narrow = PoolPolicy(tiers=(replace(tier, zones=("z1",)),), provisioning=True)
    assert outcome_of(a_backup(forbid=forbid), a_fleet(), narrow) == Provision("on-demand", LARGE, ("z1",), ("sameAz",))


def test_a_new_instance_wins_over_a_node_of_its_tier_that_breaks_more_rules():
    forbid = Forbid(frozenset({"a"}), clouds=frozenset({"aws"}))
    fleet = a_fleet(*(replace(node, cloud="aws") for node in in_tier("on-demand", "a")))
    policy = PoolPolicy(tiers=(ON_DEMAND,), provisioning=True)
    assert outcome_of(a_backup(forbid=forbid), fleet, policy) == Provision("on-demand", LARGE, (), ("sameCloud",))


@pytest.mark.parametrize(
    ("by_price", "closed", "large_price", "expected"),
    [
        (True, "insufficient capacity", 0.3, ("on-demand", "m5.large")),
        (True, "insufficient capacity", 0.08, ("spot", "m5.xlarge")),
        (False, "insufficient capacity", 0.3, ("spot", "m5.xlarge")),
        (True, "", 0.3, ("spot", "m5.large")),
    ],
)
def test_a_fallback_for_an_unavailable_type_yields_to_a_cheaper_later_tier(by_price, closed, large_price, expected):
    shapes = (replace(SMALL, price=0.2, closed=closed), replace(LARGE, price=large_price))
    spot = replace(ON_DEMAND, name="spot", shapes=shapes, by_price=by_price)
    policy = PoolPolicy(tiers=(spot, replace(ON_DEMAND, shapes=(replace(SMALL, price=0.1),))), provisioning=True)
    launch = outcome_of(a_request(), a_fleet(), policy)
    assert (launch.tier, launch.shape.instance_type) == expected


def test_an_unknown_zone_is_assumed_to_be_the_primary_zone():
    forbid = Forbid(zones=frozenset({"z1"}), zone_clouds=frozenset({"aws"}))
    policy = PoolPolicy(tiers=(ON_DEMAND,), provisioning=True)
    assert outcome_of(a_backup(forbid=forbid), a_fleet(), policy) == Provision("on-demand", LARGE, (), ("sameAz",))
    zoned = replace(policy, tiers=(replace(ON_DEMAND, zones=("z2",)),))
    unknown = forbid._replace(zones=frozenset({""}))
    assert outcome_of(a_backup(forbid=unknown), a_fleet(), zoned) == Provision("on-demand", LARGE, ("z2",), ("sameAz",))


def test_a_backup_skips_a_type_that_is_only_available_in_the_primary_zone():
    tier = replace(ON_DEMAND, zones=("z1", "z2"), shapes=(replace(SMALL, zones=("z1",)), LARGE))
    backup = a_backup(forbid=Forbid(zones=frozenset({"z1"})))
    policy = PoolPolicy(tiers=(tier,), provisioning=True)
    assert outcome_of(backup, a_fleet(), policy) == Provision("on-demand", LARGE, ("z2",))


@pytest.mark.req("FA1", "F112")
def test_without_a_compliant_node_the_fewest_violations_win_across_tiers():
    forbid = Forbid(frozenset({"a"}), frozenset({"z"}), frozenset({"aws"}))
    near, far = in_tier("near", "a", "b", zone="z"), in_tier("far", "c")
    assert outcome_of(a_backup(forbid=forbid), a_fleet(*near, *far), TWO_FIXED) == Placed("c", "far", ("sameCloud",))
    assert outcome_of(a_backup(forbid=forbid), a_fleet(*near), TWO_FIXED) == Placed(
        "b", "near", ("sameAz", "sameCloud")
    )
    alike = in_tier("far", "c", zone="z")
    assert outcome_of(a_backup(forbid=forbid), a_fleet(*near, *alike), TWO_FIXED).tier == "near"


RECOVERING = {"excluded": {"a": "recovering from this node"}}
FAILED_PROCESS = {**RECOVERING, "second_chance": frozenset({"a"})}


@pytest.mark.req("FA15")
def test_the_old_node_is_excluded_as_long_as_another_fits():
    assert outcome_of(a_request(**FAILED_PROCESS), a_fleet(a_node("a"), a_node("b"))) == Placed("b", "local")


@pytest.mark.req("FA15")
def test_the_old_node_gets_a_second_chance_after_a_process_failure():
    result = plan(a_request(**FAILED_PROCESS), a_fleet(a_node("a"), a_node("b", has=0.5)), ONE_TIER)
    assert result.outcome == Placed("a", "local")
    assert [entry.node for entry in result.ranked] == ["a"]
    assert [rejection.node for rejection in result.rejections] == ["b"]


@pytest.mark.req("FA15")
def test_a_second_chance_wins_over_a_new_instance():
    fleet = a_fleet(a_node("a"))
    assert outcome_of(a_request(**FAILED_PROCESS), fleet, MIXED) == Placed("a", "local")
    assert outcome_of(a_request(**RECOVERING), fleet, MIXED) == Provision("on-demand", LARGE)


@pytest.mark.req("FA15")
def test_a_node_in_a_later_tier_wins_over_a_second_chance():
    fleet = a_fleet(*in_tier("near", "a"), *in_tier("far", "b"))
    assert outcome_of(a_request(**FAILED_PROCESS), fleet, TWO_FIXED) == Placed("b", "far")


def test_a_failed_second_chance_reports_why_the_old_node_does_not_fit():
    assert outcome_of(a_request(ask=9, **FAILED_PROCESS), a_fleet(a_node("a"))) == Unschedulable(
        "no node fits: 1 node has 4 vCPU free, 9 needed"
    )


def test_several_jobs_are_placed_sequentially_on_a_copy_of_the_fleet():
    fleet = a_fleet(a_node("a", has=2), a_node("b", has=2))
    scratch, outcomes = fleet.copy(), []
    for number in range(3):
        outcome = outcome_of(a_request(f"ch/primary/j{number}", ask=2), scratch)
        outcomes.append(outcome)
        if isinstance(outcome, Placed):
            scratch.put_claim(a_claim(outcome.node, f"ch/primary/j{number}", 2))
    assert [getattr(outcome, "node", None) for outcome in outcomes] == ["a", "b", None]
    assert fleet == a_fleet(a_node("a", has=2), a_node("b", has=2))


@pytest.mark.req("F83")
def test_a_group_follows_its_first_job_to_a_node_that_fits_every_member():
    fleet = a_fleet(a_node("a", has=2), a_node("b", has=4))
    together = {"together": ["ch/primary/encode", "ch/primary/origin"]}
    first = outcome_of(a_request("ch/primary/encode", 1, room=vcpu(3), **together), fleet)
    fleet.put_claim(a_claim(first.node, "ch/primary/encode", 1))
    assert (first, outcome_of(a_request("ch/primary/origin", 2, **together), fleet)) == (
        Placed("b", "local"),
        Placed("b", "local"),
    )


@pytest.mark.req("F152", "P19")
def test_planning_changes_nothing():
    fleet = a_fleet(a_node("a"), claims=[a_claim("a")])
    revision, snapshot = fleet.revision, fleet.copy()
    for _ in range(3):
        plan(a_request(ask=4), fleet, CLOUD)
    assert (fleet, fleet.revision) == (snapshot, revision)


def test_an_archived_pool_places_nothing():
    result = plan(a_request(), a_fleet(a_node("a")), PoolPolicy(tiers=(LOCAL,), archived=True))
    assert result.outcome == Unschedulable("the pool is archived")


def test_an_unmeasured_shape_offers_only_its_declared_resources():
    policy = PoolPolicy(tiers=(replace(ON_DEMAND, shapes=(Shape("odd", Amounts(4000)),)),), provisioning=True)
    result = plan(a_request(ask=vcpu(1, 0, 64)), a_fleet(), policy)
    assert result.tiers[0].no_machine == "an empty odd has 0 MiB of memory free, 64 needed"
