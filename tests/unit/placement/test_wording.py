"""The one-line message that summarizes a placement result."""

import pytest

from rmctl.placement import plan
from rmctl.placement.explain.trace import describe_plan
from rmctl.placement.result import after_lost_races
from tests.support.placement_worlds import ONE_TIER, a_claim, a_fleet, a_node, a_request


def message_for(request, fleet):
    return describe_plan(plan(request, fleet, ONE_TIER))


@pytest.mark.req("P131", "P133", "PA3")
def test_reasons_are_grouped_with_the_most_common_first():
    fleet = a_fleet(a_node("a", 1), a_node("b", no_schedule=("cordoned",)), a_node("c", 1))
    assert (
        message_for(a_request(ask=3), fleet) == "no node fits: 2 nodes have 1 vCPU free, 3 needed; 1 node is cordoned"
    )


@pytest.mark.req("PA19", "PD14")
def test_equally_common_reasons_are_sorted_alphabetically():
    fleet = a_fleet(a_node("a", no_schedule=("unhealthy",)), a_node("b", no_schedule=("cordoned",)), a_node("c", 1))
    assert message_for(a_request(ask=3), fleet) == (
        "no node fits: 1 node has 1 vCPU free, 3 needed; 1 node is cordoned; 1 node is unhealthy"
    )


@pytest.mark.req("P132", "PA19")
@pytest.mark.parametrize(
    ("nodes", "rest"), [(6, "1 other node does not fit either"), (7, "2 other nodes do not fit either")]
)
def test_at_most_five_reasons_and_the_other_nodes_are_counted(nodes, rest):
    fleet = a_fleet(*(a_node(f"n{size}", size) for size in range(1, nodes + 1)))
    clauses = [f"1 node has {size} vCPU free, 9 needed" for size in range(1, 6)]
    assert message_for(a_request(ask=9), fleet) == "no node fits: " + "; ".join([*clauses, rest])


@pytest.mark.req("PA20")
def test_one_node_is_singular():
    assert message_for(a_request(ask=9), a_fleet(a_node("a"))) == "no node fits: 1 node has 4 vCPU free, 9 needed"


@pytest.mark.req("P134")
def test_a_pool_without_nodes():
    assert message_for(a_request(), a_fleet()) == "the pool has no nodes"


@pytest.mark.req("PA21", "PD13")
def test_a_node_that_lost_a_race_shows_with_its_reason():
    lost = a_request(excluded={"a": "a does not have enough free vcpu"})
    assert (
        message_for(lost, a_fleet(a_node("a"))) == "no node fits: 1 node is excluded: a does not have enough free vcpu"
    )


def test_the_last_reason_is_reported_after_too_many_conflicts():
    assert (
        after_lost_races(3, "a does not have enough free vcpu")
        == "Unschedulable after 3 conflicting attempts: a does not have enough free vcpu"
    )


def test_the_message_for_a_placed_job_names_its_node():
    fleet = a_fleet(a_node("a"), a_node("b"), claims=[a_claim("b")])
    assert message_for(a_request(), fleet) == "b of 2 nodes, tier local"
