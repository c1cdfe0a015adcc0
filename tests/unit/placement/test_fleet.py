"""The fleet view reaches the same state regardless of write order."""

import pytest

from rmctl.placement import FleetView, claim_for, in_order
from tests.support.placement_worlds import a_claim, a_fleet, a_node, a_request, owner, vcpu


@pytest.mark.req("F203")
def test_free_capacity_is_total_capacity_minus_claims():
    fleet = a_fleet(
        a_node("a", vcpu(4, 4, 100)), claims=[a_claim("a", ask=vcpu(1.5, 1)), a_claim("a", "x/y/z", vcpu(1, 0, 60))]
    )
    assert fleet.node("a").free == vcpu(1.5, 3, 40)


def test_a_claim_may_precede_and_outlive_its_node():
    fleet = FleetView()
    fleet.put_claim(a_claim("a"))
    fleet.put_node(a_node("a"))
    fleet.remove_node("a")
    fleet.put_node(a_node("a"))
    assert fleet == a_fleet(a_node("a"), claims=[a_claim("a")])


def test_updating_a_node_preserves_its_claims():
    fleet = a_fleet(a_node("a"), claims=[a_claim("a")])
    fleet.put_node(a_node("a", has=8))
    assert fleet == a_fleet(a_node("a", has=8), claims=[a_claim("a")])


def test_an_allocation_belongs_to_one_node():
    fleet = a_fleet(a_node("a"), a_node("b"), claims=[a_claim("a", allocation="1"), a_claim("b", allocation="1")])
    assert (fleet.node("a").claims, [*fleet.node("b").claims]) == ({}, ["1"])


def test_dropping_a_claim_releases_all_its_resources():
    fleet = a_fleet(a_node("a"), claims=[a_claim("a", allocation="1", ports=("80/tcp",), exclusive=True)])
    fleet.drop_claim("1")
    fleet.drop_claim("1")
    fleet.remove_node("nowhere")
    assert (fleet, fleet.nodes_of(owner("other/primary/job"))) == (a_fleet(a_node("a")), ())


def test_a_node_may_change_its_pool():
    fleet = a_fleet(a_node("a"), a_node("b"))
    fleet.put_node(a_node("a", pool="next"))
    assert [[node.name for node in fleet.pool(name)] for name in ("main", "next", "none")] == [["b"], ["a"], []]


def test_writes_to_a_copy_do_not_affect_the_original():
    fleet = a_fleet(a_node("a"), claims=[a_claim("a")])
    clone = fleet.copy()
    clone.put_claim(a_claim("a", "x/y/z"))
    clone.put_node(a_node("b"))
    clone.remove_node("a")
    assert fleet == a_fleet(a_node("a"), claims=[a_claim("a")])
    assert fleet.nodes_of(owner("x/y/z")) == ()


def test_every_write_increments_the_revision():
    fleet = a_fleet(a_node("a"), a_node("b", pool="next"))
    before = fleet.revision
    fleet.put_claim(a_claim("b"))
    assert (before, fleet.revision) == (2, 3)


@pytest.mark.req("F214")
def test_a_migrating_owner_is_on_two_nodes():
    fleet = a_fleet(a_node("a"), a_node("b"), claims=[a_claim("b"), a_claim("a")])
    assert fleet.nodes_of(owner("other/primary/job")) == ("a", "b")


def test_a_claim_covers_only_the_job_and_not_its_group():
    request = a_request(ask=1, room=vcpu(3), ports=("80/tcp",), group_ports=("81/tcp",), exclusive=True)
    assert claim_for(request, "a", "1") == a_claim(
        "a", "ch/primary/encode", 1, allocation="1", ports=("80/tcp",), exclusive=True
    )


def test_reasons_are_deduplicated_and_sorted_in_a_fixed_order():
    reasons = ["odd", "dedicated=b", "cordoned", "not ready", "unhealthy", "terminating", "no inventory", "unreachable"]
    assert in_order([*reasons, "cordoned"]) == (*reversed(reasons[1:]), "odd")


def test_putting_an_unchanged_node_does_not_increment_the_revision():
    fleet = a_fleet(a_node("a"), claims=[a_claim("a")])
    fleet.put_node(a_node("a"))
    assert fleet.revision == 2


def test_temporarily_hidden_claims_are_restored():
    fleet = a_fleet(a_node("a"), claims=[a_claim("a", allocation="1"), a_claim("a", "x/y/z", allocation="2")])
    before = fleet.copy()
    with fleet.without(["1", "unknown"]) as view:
        assert view == a_fleet(a_node("a"), claims=[a_claim("a", "x/y/z", allocation="2")])
    assert fleet == before
