"""Validation and defaults of the pool manifest."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.scheduling.placement_requests import DEFAULT_SCHEDULING, policy_of
from rmctl.placement import Amounts, FleetView, PoolPolicy, Provision, Unschedulable, plan
from rmctl.placement.explain.explanation import launch_blocked_clause
from rmctl.resources.kinds.pool import MigrationDeadlines, PoolSpec
from rmctl.resources.validation import FieldError, Invalid, parse
from tests.support.builders import a_pool
from tests.support.placement_worlds import a_fleet, a_node, a_request

SHAPE = {"instanceType": "m5.xlarge", "totalCapacity": 4, "totalCores": 4}
FIXED = {"name": "racks", "kind": "local-servers", "scaleOut": "fixed"}


def a_tier(**fields: Any) -> dict[str, Any]:
    tier = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": [SHAPE]}
    return {**tier, "machine": {"image": "ami-1"}, **fields}


def pool(*tiers: dict[str, Any], **fields: Any) -> PoolSpec:
    return parse(PoolSpec, a_pool(**({"tiers": list(tiers)} if tiers else {}), **fields))


def provisioning_policy(*tiers: dict[str, Any]) -> PoolPolicy:
    """Returns the policy for a pool with these tiers, with provisioning enabled on both clouds."""
    return policy_of(pool(*tiers), replace(DEFAULT_SCHEDULING, clouds=frozenset({"aws", "oci"})))


def problems(*tiers: Any, **fields: Any) -> dict[str, str]:
    """Returns the validation messages, keyed by field path."""
    return {error.path: error.message for error in _errors(*tiers, **fields)}


def codes(*tiers: Any, **fields: Any) -> dict[str, str]:
    return {error.path: error.code for error in _errors(*tiers, **fields)}


def _errors(*tiers: Any, **fields: Any) -> tuple[FieldError, ...]:
    with pytest.raises(Invalid) as caught:
        pool(*tiers, **fields)
    return caught.value.errors


@pytest.mark.parametrize(
    ("field", "allowed", "default"),
    [
        pytest.param("kind", ("aws", "oci"), None, marks=pytest.mark.req("F5")),
        pytest.param("packingStrategy", ("binpack", "spread"), "binpack", marks=pytest.mark.req("F7")),
        pytest.param("launchMode", ("on-demand", "spot", "reserved"), "on-demand", marks=pytest.mark.req("F12")),
        pytest.param("reliability", ("durable", "interruptible"), None, marks=pytest.mark.req("F13")),
    ],
)
def test_a_tier_enum_field_accepts_only_its_allowed_values(
    field: str, allowed: tuple[str, ...], default: str | None
) -> None:
    for value in allowed:
        assert pool(a_tier(**{field: value})).tiers[0].model_dump(by_alias=True)[field] == value
    if field != "kind":
        assert pool(a_tier()).tiers[0].model_dump(by_alias=True)[field] == default
    assert "is not one of" in problems(a_tier(**{field: "Other"}))[f"spec.tiers[0].{field}"]


@pytest.mark.req("F5")
def test_only_an_elastic_tier_can_name_a_provider_file() -> None:
    assert pool(a_tier(kind="hetzner")).tiers[0].kind == "hetzner"
    assert "is not one of aws, oci, local-servers" in problems({**FIXED, "kind": "local-server"})["spec.tiers[0].kind"]


@pytest.mark.req("F5", "F8", "F10")
def test_a_local_servers_tier_is_fixed_and_never_launches() -> None:
    assert plan(a_request(ask=1), FleetView(), provisioning_policy(FIXED)).outcome == Unschedulable(
        "the pool has no nodes", "noCapacityInAnyPool"
    )
    assert "scaleOut" in next(iter(problems({**FIXED, "scaleOut": "elastic", "candidateInstanceTypes": [SHAPE]})))
    assert "is not one of" in problems({**FIXED, "scaleOut": "sometimes"})["spec.tiers[0].scaleOut"]


def test_tags_used_for_instance_lookup_are_reserved() -> None:
    assert pool(a_tier(machine={"image": "ami-1", "tags": {"team": "video"}})).tiers[0].machine is not None
    tier = a_tier(machine={"image": "ami-1", "tags": {"team": "video", "rmctl:effect": "mine"}})
    assert codes(tier) == {"spec.tiers[0].machine.tags": "reservedTag"}
    assert '"rmctl:effect" is reserved' in problems(tier)["spec.tiers[0].machine.tags"]


@pytest.mark.req("F6")
def test_a_tier_needs_no_region() -> None:
    assert (pool(a_tier()).tiers[0].region, pool(a_tier(region="eu-west-1")).tiers[0].region) == (None, "eu-west-1")


@pytest.mark.req("F9", "F31", "FA56")
def test_an_elastic_tier_launches_a_candidate_type_with_its_declared_capacity() -> None:
    small = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2}
    encoder = {**SHAPE, "capabilities": ["nvenc"], "memoryMiB": 16384}
    outcome = plan(
        a_request(ask=3), FleetView(), provisioning_policy(a_tier(candidateInstanceTypes=[small, encoder]))
    ).outcome
    assert isinstance(outcome, Provision)
    assert (outcome.shape.instance_type, outcome.shape.capacity) == ("m5.xlarge", Amounts(4000, 4, 16384))
    assert problems(a_tier(candidateInstanceTypes=[])) == {
        "spec.tiers[0].candidateInstanceTypes": "required for an elastic tier, unless instanceTypes is set"
    }
    assert problems(a_tier(candidateInstanceTypes=[{"instanceType": "m5.large"}])) == {
        "spec.tiers[0].candidateInstanceTypes[0].totalCapacity": "required",
        "spec.tiers[0].candidateInstanceTypes[0].totalCores": "required",
    }


@pytest.mark.req("F11", "F1")
def test_a_second_fixed_tier_is_rejected() -> None:
    errors = problems(FIXED, {**FIXED, "name": "more"})
    assert errors == {"spec.tiers[1].scaleOut": "only one tier can be fixed, and tiers[0] already is"}
    assert codes(FIXED, {**FIXED, "name": "more"}) == {"spec.tiers[1].scaleOut": "severalFixedTiers"}


@pytest.mark.req("F14", "F15", "F16")
@pytest.mark.parametrize(
    ("fields", "durable"),
    [
        ({"launchMode": "spot"}, False),
        ({"launchMode": "on-demand"}, True),
        ({"launchMode": "reserved"}, True),
        ({}, True),
        ({"launchMode": "spot", "reliability": "durable"}, True),
        ({"reliability": "interruptible"}, False),
    ],
)
def test_a_tier_is_durable_by_default_unless_it_is_spot(fields: dict[str, str], durable: bool) -> None:
    assert pool(a_tier(**fields)).tiers[0].durable is durable
    assert pool(FIXED).tiers[0].durable


@pytest.mark.req("F17", "F18", "F19")
@pytest.mark.parametrize(
    ("max_nodes", "nodes", "tier"), [(2, 1, "cloud"), (2, 2, "later"), (None, 40, "cloud"), (0, 0, "later")]
)
def test_a_tier_at_max_nodes_falls_through_to_the_next(max_nodes: int | None, nodes: int, tier: str) -> None:
    """Booting, cordoned and spare nodes all count toward the limit."""
    limit = {} if max_nodes is None else {"maxNodes": max_nodes}
    policy = provisioning_policy(a_tier(**limit), a_tier(name="later"))
    kinds = ({"booted": False}, {"no_schedule": ("cordoned",)}, {})
    fleet = a_fleet(*(a_node(f"n{n}", tier="cloud", cloud="aws", has=0.5, **kinds[n % 3]) for n in range(nodes)))
    outcome = plan(a_request(ask=3), fleet, policy).outcome
    assert isinstance(outcome, Provision)
    assert outcome.tier == tier


@pytest.mark.req("F20", "F21")
def test_a_root_volume_is_for_cloud_tiers_only() -> None:
    volume = {"sizeGiB": 100, "type": "gp3", "iops": 3000}
    assert pool(a_tier(rootVolume=volume)).tiers[0].root_volume is not None
    assert pool(a_tier(kind="oci", rootVolume={"sizeGiB": 100})).tiers[0].root_volume is not None
    assert problems({**FIXED, "rootVolume": volume}) == {
        "spec.tiers[0].rootVolume": "only allowed for tiers of kind aws or oci"
    }


def test_a_machine_is_for_elastic_tiers_only() -> None:
    assert pool(a_tier(machine={"image": "ami-1"})).tiers[0].machine is not None
    assert list(problems({**FIXED, "machine": {"image": "ami-1"}})) == ["spec.tiers[0].machine"]


@pytest.mark.req("F22", "F23", "FA42")
def test_lead_time_defaults_by_tier_kind_and_the_pool_uses_the_maximum() -> None:
    assert pool(a_tier()).tiers[0].lead_seconds == 300
    assert pool(FIXED).lead_seconds == 0
    assert pool(FIXED, a_tier(), a_tier(name="slow", placementLeadMs=600_000)).lead_seconds == 600


@pytest.mark.req("F26")
@pytest.mark.parametrize(
    ("fields", "timeout", "grace"),
    [
        ({}, 600, 900),
        ({"placementLeadMs": 600_000}, 1200, 1500),
        ({"placementLeadMs": 1000}, 600, 900),
        ({"provisionTimeoutMs": 30_000}, 30, 330),
        ({"provisionTimeoutMs": 30_000, "startupGraceMs": 60_000}, 30, 60),
    ],
)
def test_provision_timeout_and_startup_grace_are_derived_from_the_lead_time(
    fields: dict[str, int], timeout: float, grace: float
) -> None:
    tier = pool(a_tier(**fields)).tiers[0]
    assert (tier.provision_timeout_seconds, tier.startup_grace_seconds) == (timeout, grace)


@pytest.mark.req("F34", "F425", "F1")
def test_a_duplicate_tier_name_has_an_error_code() -> None:
    assert codes(FIXED, a_tier(), a_tier()) == {"spec.tiers[2].name": "duplicateTier"}


@pytest.mark.req("F40", "F41", "F44", "F45", "F46", "F47")
def test_a_minimal_pool_has_the_documented_defaults() -> None:
    spec = pool()
    assert spec.max_restarts_per_hour == 6
    assert spec.failure_policies.model_dump(by_alias=True) == {
        "preferSpare": {"maxRestartsPerHour": None},
        "avoidSpare": {"maxRestartsPerHour": None},
    }
    assert spec.health.model_dump(by_alias=True) == {
        "rejectionEscalationCount": 3,
        "rejectionBackoffMs": 5000,
        "unhealthyCooldownMs": 600_000,
        "deviceStableMs": 60_000,
    }
    assert spec.migration == MigrationDeadlines(
        placing_ms=30_000,
        preparing_ms=600_000,
        awaiting_target_ms=120_000,
        cutover_ms=30_000,
        starting_target_ms=120_000,
    )
    assert pool(migration={"placingMs": 5}).migration.placing_ms == 5


@pytest.mark.req("F42")
def test_the_drop_policy_has_no_restart_limit() -> None:
    errors = problems(failurePolicies={"drop": {"maxRestartsPerHour": 1}})
    assert errors == {"spec.failurePolicies.drop": "unknown field spec.failurePolicies.drop"}


@pytest.mark.req("F48", "F1")
def test_field_and_cross_field_errors_are_reported_together() -> None:
    errors = problems(
        {**FIXED, "rootVolume": {"sizeGiB": 1}},
        a_tier(kind="Google Cloud"),
        a_tier(maxNodes=-1),
        {**FIXED, "name": "cloud"},
        maxRestartsPerHour="six",
        disconnect={"silentSeconds": 60, "lostSeconds": 30},
    )
    assert sorted(errors) == [
        "spec.disconnect.lostSeconds",
        "spec.maxRestartsPerHour",
        "spec.tiers[0].rootVolume",
        "spec.tiers[1].kind",
        "spec.tiers[2].maxNodes",
        "spec.tiers[2].name",
        "spec.tiers[3].name",
        "spec.tiers[3].scaleOut",
    ]


@pytest.mark.parametrize(
    ("levels", "path", "message"),
    [
        ([], "spec.ranking.levels", "must have at least one level"),
        ([[]], "spec.ranking.levels[0]", "must have at least one criterion"),
        ([["packing"], {}], "spec.ranking.levels[1]", "must have at least one criterion"),
        ([{"packing": 0.0001}], "spec.ranking.levels[0].packing", "must be between 0.001 and 1000000"),
        ([{"packing": -1}], "spec.ranking.levels[0].packing", "must be between 0.001 and 1000000"),
        ([{"packing": 1e300}], "spec.ranking.levels[0].packing", "must be between 0.001 and 1000000"),
        ([["packing", "packing"]], "spec.ranking.levels[0]", 'duplicate criterion "packing"'),
        ([["packing"], {"packing": 1}], "spec.ranking.levels[1]", 'duplicate criterion "packing"'),
    ],
)
def test_an_invalid_ranking_is_rejected(levels: Any, path: str, message: str) -> None:
    assert problems(ranking={"levels": levels}) == {path: message}


def test_a_tier_without_an_image_falls_through_to_the_next() -> None:
    policy = provisioning_policy(a_tier(machine=None), a_tier(name="later"))
    outcome = plan(a_request(ask=3), FleetView(), policy).outcome
    assert isinstance(outcome, Provision)
    assert (outcome.tier, policy.tiers[0].closed) == ("later", "machine.image is not set")


def test_a_pending_job_reports_that_the_tier_has_no_image() -> None:
    reason = launch_blocked_clause(a_request(ask=3), FleetView(), provisioning_policy(a_tier(machine=None)))
    assert re.fullmatch(r".*\bcloud\b.*machine\.image is not set", reason)
