"""The pool controller: capacity totals, shortages and provider health."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.kinds.pool import PoolController, PoolView
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources import conditions
from rmctl.resources.kinds.node import Amount, MachineStatus, Node, NodePhase, NodeSpec, NodeStatus, Trouble, Unhealthy
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.machine import LaunchBackoff, TierCost
from rmctl.resources.tier_catalog import CatalogQuery, TierCatalog
from tests.support.builders import a_pool

NOW = 1_000_000.0
CLOUD = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "machine": {"image": "ami-1"},
    "candidateInstanceTypes": [{"instanceType": "m5.xlarge", "totalCapacity": 4, "totalCores": 4}],
}


def a_node(name: str, cap: float = 4, phase: NodePhase = "running", **status: Any) -> Node:
    capacity = {"vcpu": Amount(total=4, cap=cap, reserved=0, free=cap)}
    node_status = NodeStatus(phase=phase, capacity=capacity, **status)
    return Node(Ref("node", name), name, 1, 1, NodeSpec(pool="local"), node_status)


def a_claim(milli: int) -> Allocation:
    return Allocation(str(milli), "u", Ref("job", "b.primary.j", "default"), "i", "local", "a", milli)


def decide(pool: Pool | None = None, now: float = NOW, **view: Any) -> tuple[Pool, Decision]:
    pool = pool or Pool(Ref("pool", "local"), "p", 1, 1, PoolSpec.model_validate(a_pool()), PoolStatus())
    decision = PoolController().decide(pool, PoolView(**view), Facts(now=now))
    status = decision.status
    assert isinstance(status, PoolStatus)
    return replace(pool, status=status), decision


def condition_of(pool: Pool, type_: str = "Ready") -> tuple[str, str, str] | None:
    condition = conditions.find(pool.status.conditions, type_)
    return None if condition is None else (condition.status, condition.reason, condition.message)


@pytest.mark.req("F343", "FA58")
def test_gauges_report_allocatable_and_claimed_capacity() -> None:
    pool, _ = decide(nodes=[a_node("a", 3), a_node("b", 1)], claimed=2.0, waiting_jobs=1)
    status = pool.status
    assert (status.node_count, status.total_capacity, status.claimed_capacity) == (2, 4, 2)
    assert (status.used_capacity_fraction, status.waiting_jobs) == (0.5, 1)
    assert [(t.name, t.nodes, t.free_capacity) for t in status.tiers] == [("local", 2, 4)]
    assert condition_of(pool) == ("True", "HasCapacity", "2 nodes, 2 of 4 vCPU claimed, 1 job waiting")
    assert condition_of(pool, "CapacityShort") == ("True", "NoFit", "1 job waiting")


@pytest.mark.req("F30", "FA43")
def test_node_without_a_tier_counts_toward_the_fixed_tier() -> None:
    tiers = [CLOUD, {"name": "racks", "kind": "local-servers", "scaleOut": "fixed"}]
    spec = PoolSpec.model_validate(a_pool(tiers=tiers))
    named = a_node("b")
    named = replace(named, spec=named.spec.model_copy(update={"tier": "spot"}))
    pool, _ = decide(Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus()), nodes=[a_node("a"), named])
    assert [(tier.name, tier.nodes) for tier in pool.status.tiers] == [("spot", 1), ("racks", 1)]


def test_capacity_shortage_clears_when_no_jobs_are_waiting() -> None:
    pool, _ = decide(nodes=[a_node("a")], waiting_jobs=2)
    assert condition_of(pool, "CapacityShort") == ("True", "NoFit", "2 jobs waiting")
    pool, _ = decide(pool, nodes=[a_node("a")])
    assert condition_of(pool, "CapacityShort") == ("False", "HasCapacity", "no jobs are waiting")
    fresh, _ = decide(nodes=[a_node("a")])
    assert condition_of(fresh, "CapacityShort") is None


def test_empty_pool_suggests_the_join_command() -> None:
    pool, _ = decide()
    assert pool.status.used_capacity_fraction == 0
    assert condition_of(pool) == (
        "False",
        "NoNodes",
        "has no nodes. Run `rmctl node join NAME --pool local` to get a join command",
    )


def test_tier_with_an_unconfigured_provider_is_reported() -> None:
    spec = PoolSpec.model_validate(a_pool(tiers=[CLOUD]))
    pool, _ = decide(Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus()), waiting_jobs=1)
    later = "; tier spot cannot launch instances: the server settings have no [aws] section"
    assert condition_of(pool, "CapacityShort") == ("True", "NoFit", f"1 job waiting{later}")
    ready = condition_of(pool)
    assert ready is not None
    assert ready[2].endswith(later)


@pytest.mark.parametrize(
    ("tier", "limits", "view", "reason"),
    [
        ({}, {}, {}, "NoFit"),
        ({"maxNodes": 0}, {}, {}, "AtMaxNodes"),
        ({}, {}, {"launch_backoffs": [LaunchBackoff("local", "spot", "m5.xlarge", "", NOW + 60)]}, "OutOfStock"),
        ({}, {"spendPerHour": 0.3}, {"costs": {"spot": TierCost(0.2, 1)}}, "SpendCeiling"),
    ],
)
def test_empty_elastic_pool_is_ready_and_reports_why_it_cannot_launch(tier, limits, view, reason) -> None:
    priced = [{**CLOUD["candidateInstanceTypes"][0], "pricePerHour": 0.2}]
    tiers = [{**CLOUD, "candidateInstanceTypes": priced, **tier}]
    spec = PoolSpec.model_validate(a_pool(tiers=tiers, limits=limits))
    pool = Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus())
    updated, _ = decide(pool, waiting_jobs=1, clouds=frozenset({"aws"}), **view)
    ready, short = condition_of(updated), condition_of(updated, "CapacityShort")
    assert ready is not None
    assert short is not None
    assert ready[:2] == ("True", "HasCapacity")
    assert short[:2] == ("True", reason)
    spend = None if updated.status.spend is None else (updated.status.spend.per_hour, updated.status.spend.unpriced)
    assert spend == ((0.2, 1) if reason == "SpendCeiling" else None)


def test_zones_with_the_same_launch_error_are_reported_together() -> None:
    spec = PoolSpec.model_validate(a_pool(tiers=[{**CLOUD, "zones": ["a", "b", "c"]}]))
    pool = Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus())
    refused = [LaunchBackoff("local", "spot", "m5.xlarge", zone, NOW + 60, "no capacity") for zone in ("a", "b")]
    updated, _ = decide(pool, waiting_jobs=1, clouds=frozenset({"aws"}), launch_backoffs=refused)
    message = "1 job waiting; tier spot is avoiding m5.xlarge in a and b until 1970-01-12T13:47:40Z: no capacity"
    assert condition_of(updated, "CapacityShort") == ("True", "NoFit", message)


RECOVERED = ("False", "Recovered", "no provider is rejecting or delaying this pool's calls")


def backoffs(code: str, *zones: str, instance_type: str = "m5.xlarge") -> list[LaunchBackoff]:
    return [LaunchBackoff("local", "spot", instance_type, zone, NOW + 60, "provider message", code) for zone in zones]


@pytest.mark.parametrize(
    ("refused", "reason", "message"),
    [
        (backoffs("CREDENTIALS", "a"), "BadCredentials", "aws is rejecting the server's credentials: provider message"),
        (backoffs("NO_CAPACITY", "a", "b"), "OutOfStock", "aws has insufficient capacity: tier spot: provider message"),
        (backoffs("QUOTA", "a") + backoffs("NO_CAPACITY", "b"), "OutOfStock", None),
        (backoffs("NO_CAPACITY", "a"), None, None),  # the other zone may have capacity
        (backoffs("INVALID", "a", "b"), None, None),  # the pool's spec is at fault
    ],
)
def test_provider_is_degraded_while_a_tier_has_no_capacity_or_credentials_are_rejected(
    refused, reason, message
) -> None:
    spec = PoolSpec.model_validate(a_pool(tiers=[{**CLOUD, "zones": ["a", "b"]}]))
    pool = Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus())
    updated, decision = decide(pool, clouds=frozenset({"aws"}), launch_backoffs=refused)
    state, ready = condition_of(updated, "ProviderDegraded"), condition_of(updated)
    assert (state and state[:2]) == (reason and ("True", reason))
    assert ready is not None
    if message:
        assert state == ("True", reason, message)
        assert ready[2].endswith(f"; {message}")
    assert decision.requeue_after == 60
    after, _ = decide(updated, clouds=frozenset({"aws"}), now=NOW + 3600)
    assert condition_of(after, "ProviderDegraded") == (RECOVERED if reason else None)


def test_bad_credentials_are_reported_until_a_launch_succeeds_or_an_hour_passes() -> None:
    """The backoff expires after five minutes, but that does not prove that the credentials are valid."""
    spec = PoolSpec.model_validate(a_pool(tiers=[CLOUD]))
    refused = LaunchBackoff("local", "spot", "m5.xlarge", "a", NOW + 300, "provider message", "CREDENTIALS")
    pool, _ = decide(Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus()), launch_backoffs=[refused])
    degraded = ("True", "BadCredentials", "aws is rejecting the server's credentials: provider message")
    pool, decision = decide(pool, now=NOW + 300)
    assert (condition_of(pool, "ProviderDegraded"), decision.requeue_after) == (degraded, 3300)

    def a_machine(booting_since: float) -> Node:
        node = a_node("a", machine=MachineStatus(ordered_at=NOW, booting_since=booting_since))
        return replace(node, spec=node.spec.model_copy(update={"tier": "spot", "provider": "aws"}))

    older, _ = decide(pool, now=NOW + 310, nodes=[a_machine(NOW - 1)])
    assert condition_of(older, "ProviderDegraded") == degraded
    launched, _ = decide(pool, now=NOW + 310, nodes=[a_machine(NOW + 305)])
    assert condition_of(launched, "ProviderDegraded") == RECOVERED
    again, _ = decide(pool, now=NOW + 310, launch_backoffs=[replace(refused, until=NOW + 610)])
    for now, state in ((NOW + 3900, degraded), (NOW + 3910, RECOVERED)):
        assert condition_of(decide(again, now=now)[0], "ProviderDegraded") == state


def test_most_severe_provider_problem_is_the_reason_and_all_are_listed() -> None:
    pool, _ = decide(
        nodes=[
            a_node("a", machine=MachineStatus(ordered_at=NOW, trouble=Trouble(reason="Throttled", message="slow"))),
            a_node("b", machine=MachineStatus(ordered_at=NOW, trouble=Trouble(reason="Unreachable", message="down"))),
        ]
    )
    message = "agent is not responding: down; agent is throttling the server's calls: slow"
    assert condition_of(pool, "ProviderDegraded") == ("True", "Unreachable", message)


def test_brake_condition_is_set_and_cleared() -> None:
    silent = [a_node(name, phase="silent") for name in "abc"]
    healthy = [a_node(str(n)) for n in range(7)]
    pool, decision = decide(nodes=[*silent, *healthy])
    message = (
        "3 of 10 nodes in pool local are not responding: "
        "none will be declared lost until some recover. Look for a common cause"
    )
    assert (condition_of(pool, "RemediationHeld"), decision.requeue_after) == (("True", "MassLoss", message), 60)
    pool, decision = decide(pool, nodes=[*silent[:2], *healthy])
    assert condition_of(pool, "RemediationHeld") == (
        "False",
        "NodesBack",
        "replacement of lost and unhealthy nodes has resumed",
    )
    assert decision.requeue_after is None


@pytest.mark.req("S14")
def test_many_unhealthy_nodes_raise_an_alarm() -> None:
    unhealthy = Unhealthy(since=NOW, reason="Rejections", message="refused 3 starts")
    out = [a_node(name, unhealthy=unhealthy) for name in "abcdef"]
    healthy = [a_node(str(number)) for number in range(4)]
    pool, _ = decide(nodes=[*out, *healthy])
    message = (
        "6 of 10 nodes in pool local are unhealthy: none will be replaced until some recover. Look for a common cause"
    )
    assert condition_of(pool, "RemediationHeld") == ("True", "MassLoss", message)
    pool, _ = decide(pool, nodes=[*out[:2], *healthy, *healthy])
    assert condition_of(pool, "RemediationHeld") == (
        "False",
        "NodesBack",
        "replacement of lost and unhealthy nodes has resumed",
    )


def test_nodes_lost_long_ago_or_declared_lost_do_not_engage_the_brake() -> None:
    old = [a_node(name, phase="lost", lost_at=NOW - 601) for name in "ab"]
    abandoned = [a_node("c", phase="lost", lost_at=NOW, given_up=True)]
    pool, _ = decide(nodes=[*old, *abandoned, a_node("d", phase="silent")])
    assert condition_of(pool, "RemediationHeld") is None
    fresh = [a_node(name, phase="lost", lost_at=NOW - 10) for name in "ab"]
    pool, _ = decide(nodes=[*fresh, a_node("d", phase="silent")])
    assert condition_of(pool, "RemediationHeld") is not None


def test_decide_is_idempotent() -> None:
    nodes = [a_node("a")]
    pool, first = decide(nodes=nodes, waiting_jobs=1)
    assert decide(pool, nodes=nodes, waiting_jobs=1)[1] == first


def test_unknown_ranking_criterion_is_reported() -> None:
    pool, _ = decide(nodes=[a_node("a")], unknown_criteria=("heat",))
    message = '1 node, 0 of 4 vCPU claimed; its ranking names "heat", which is ignored because no plugin provides it'
    assert condition_of(pool) == ("True", "HasCapacity", message)


def test_tier_without_an_image_reports_why_it_cannot_launch() -> None:
    spec = PoolSpec.model_validate(a_pool(tiers=[{**CLOUD, "machine": None}]))
    pool = Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus())
    pool, _ = decide(pool, waiting_jobs=1, clouds=frozenset({"aws"}))
    message = "1 job waiting; tier spot cannot launch instances: machine.image is not set"
    assert condition_of(pool, "CapacityShort") == ("True", "NoFit", message)


def test_a_retired_pool_does_not_offer_to_launch_instances() -> None:
    spec = PoolSpec.model_validate(a_pool(tiers=[{**CLOUD, "maxNodes": 0}]))
    pool, _ = decide(Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus()), clouds=frozenset({"aws"}))
    assert condition_of(pool) == ("True", "HasCapacity", "has no nodes and cannot launch instances: maxNodes is 0")


def test_a_pool_whose_only_tier_has_no_instance_types_names_the_obstacle() -> None:
    spec = PoolSpec.model_validate(a_pool(tiers=[{**CLOUD, "candidateInstanceTypes": [], "instanceTypes": ["m6i"]}]))
    catalogs = {"spot": TierCatalog(query=CatalogQuery(provider="aws", region="eu-1"))}
    pool = Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus())
    pool, _ = decide(pool, clouds=frozenset({"aws"}), catalogs=catalogs)
    message = (
        "has no nodes and cannot launch instances; tier spot cannot launch instances: it has no instance types: "
        '"m6i" matches no aws instance type in eu-1; for a whole family, write "m6i.*"'
    )
    assert condition_of(pool) == ("True", "HasCapacity", message)


@pytest.mark.parametrize(("launched_at", "degraded"), [(NOW - 100, True), (NOW - 10, False)])
def test_an_outage_is_over_once_a_later_launch_has_succeeded(launched_at: float, degraded: bool) -> None:
    def launched(name: str, phase: NodePhase, **machine: Any) -> Node:
        node = a_node(name, phase=phase, machine=MachineStatus(ordered_at=NOW - 200, **machine))
        return replace(node, spec=node.spec.model_copy(update={"tier": "spot", "provider": "aws"}))

    down = Trouble(reason="Unreachable", message="down")
    nodes = [
        launched("a", "prospective", problem="down", trouble=down, unreachable_since=NOW - 90),
        launched("b", "running", booting_since=launched_at),
    ]
    avoided = LaunchBackoff("local", "spot", "", "", NOW + 150, "down", "UNREACHABLE")
    pool = Pool(Ref("pool", "local"), "p", 1, 1, PoolSpec.model_validate(a_pool(tiers=[CLOUD])), PoolStatus())
    pool, _ = decide(pool, nodes=nodes, launch_backoffs=[avoided], clouds=frozenset({"aws"}))
    message = "1 node, 0 of 4 vCPU claimed, 1 abandoned launch" + "; aws is not responding: down" * degraded
    assert condition_of(pool) == ("True", "HasCapacity", message)
