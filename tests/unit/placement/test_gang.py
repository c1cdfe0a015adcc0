"""Gang scheduling: all members or none, in one domain if possible, planned on a copy of the fleet view."""

from __future__ import annotations

import pytest

from rmctl.placement import Amounts
from rmctl.placement.gang import FABRIC, gang
from rmctl.placement.rebooking import preempt
from rmctl.placement.search.search import place
from tests.support.placement_gpus import a_gpu_node, gpus
from tests.support.placement_worlds import ONE_TIER, a_claim, a_fleet, a_node, a_request


def fabric(name: str, domain: str | None, count: int = 8):
    return a_gpu_node(name, count, labels={FABRIC: domain} if domain else {})


def placed(fleet, size, *asks, **fields):
    result = gang(a_request(devices=asks, **fields), fleet, ONE_TIER, size=size)
    return [member.node for member in result.members] or result.reason, result.domain


def test_all_members_share_a_domain_if_they_fit_in_it() -> None:
    fleet = a_fleet(fabric("a", "x"), fabric("b", "y"), fabric("c", "y"), fabric("d", None))
    assert placed(fleet, 2, gpus(8)) == (["b", "c"], "y")


def test_the_best_ranked_domain_wins_and_ties_break_by_name() -> None:
    nodes = [fabric(name, domain) for name, domain in (("a", "x"), ("b", "x"), ("c", "y"), ("d", "y"))]
    assert placed(a_fleet(*nodes), 2, gpus(6)) == (["a", "b"], "x")
    fuller = a_fleet(*nodes, claims=[a_claim("d", devices=(("gpu-00", 1000),))])
    assert placed(fuller, 2, gpus(6)) == (["d", "c"], "y")


def test_members_stay_as_close_as_possible_if_no_domain_fits_them_all() -> None:
    fleet = a_fleet(fabric("a", "x"), fabric("b", "y"), fabric("c", "x"))
    assert placed(fleet, 3, gpus(8)) == (["a", "c", "b"], None)


@pytest.mark.req("P133")
def test_one_unschedulable_member_makes_the_gang_unschedulable() -> None:
    fleet = a_fleet(fabric("a", "x"), fabric("b", "x"))
    reason = "2 of 3 members fit; for the next member, no node fits: 2 nodes have 0 gpu free, 8 needed"
    assert placed(fleet, 3, gpus(8)) == (reason, None)


def test_members_may_share_a_node_but_not_a_device() -> None:
    fleet = a_fleet(fabric("a", "x"))
    result = gang(a_request(devices=(gpus(3),)), fleet, ONE_TIER, size=2)
    device_ids = [device.id for member in result.members for device in member.devices]
    assert (len(device_ids), len(set(device_ids))) == (6, 6)


@pytest.mark.req("P19")
def test_gang_placement_does_not_modify_the_fleet_view() -> None:
    fleet = a_fleet(fabric("a", "x"), fabric("b", "x"))
    revision = fleet.revision
    placed(fleet, 2, gpus(8))
    assert (fleet.revision, fleet) == (revision, a_fleet(fabric("a", "x"), fabric("b", "x")))


def test_each_lease_gets_a_separate_node() -> None:
    fleet = a_fleet(a_node("a"), a_node("b"))
    assert placed(fleet, 2, lease=True, exclusive=True, ask=Amounts())[0] == ["a", "b"]
    assert "is used exclusively by" in placed(fleet, 3, lease=True, exclusive=True, ask=Amounts())[0]


@pytest.mark.req("P143")
def test_preemption_is_minimal_and_spares_earlier_candidates() -> None:
    claims = [a_claim("a", f"s/primary/{n}", devices=((f"gpu-0{n}", 1000),), allocation=f"s{n}") for n in range(4)]
    fleet = a_fleet(fabric("a", None, 4), claims=claims)

    def victims(count: int, *names: str) -> tuple[str, ...] | None:
        request = a_request(devices=(gpus(count),))
        preemption = preempt(
            lambda view: place(request, view, ONE_TIER).placed, fleet, {n: [n] for n in names}, (), 0.0
        )
        return None if preemption is None else preemption.victims

    assert victims(2, "s0", "s1", "s2", "gone") == ("s1", "s2")
    assert victims(5, "s0", "s1", "s2", "s3") is None
