"""The pool index: caching, invalidation, and dedicated bucket indexes for contended ports."""

from unittest.mock import patch

import pytest

from rmctl.placement import Placed, Spare, place
from rmctl.placement.index import pool_index
from rmctl.placement.index.pool_index import PoolIndex
from rmctl.placement.search import ranked_classes
from tests.support.placement_worlds import ONE_TIER, POOL, a_claim, a_fleet, a_node, a_request, vcpu

GPU = {"rmctl/cap.gpu": "*"}


def node_of(request, fleet):
    outcome = place(request, fleet, ONE_TIER).outcome
    return outcome.node if isinstance(outcome, Placed) else None


def count_rankings(work):
    with patch.object(ranked_classes, "_rank_classes", wraps=ranked_classes._rank_classes) as rank_classes:
        work()
    return rank_classes.call_count


@pytest.mark.req("P48")
def test_the_same_labels_are_ranked_once_and_again_after_a_label_changed():
    fleet = a_fleet(a_node("a"), a_node("b", labels={"rmctl/cap.gpu": "1"}))
    assert count_rankings(lambda: [place(a_request(labels=GPU), fleet, ONE_TIER) for _ in range(3)]) == 1
    assert node_of(a_request(labels=GPU), fleet) == "b"
    fleet.put_node(a_node("a", labels={"rmctl/cap.gpu": "1"}))
    fleet.put_node(a_node("b"))
    assert node_of(a_request(labels=GPU), fleet) == "a"


def test_new_claims_do_not_invalidate_the_ranking():
    fleet = a_fleet(a_node("a"), a_node("b"), claims=[a_claim("a"), a_claim("b")])
    node_of(a_request(), fleet)

    def churn():
        for number in range(5):
            fleet.put_claim(a_claim("a", f"x/primary/{number}", 0.5))
            node_of(a_request(), fleet)

    assert count_rankings(churn) == 0


def test_a_newly_requested_image_splits_node_classes():
    fleet = a_fleet(a_node("a"), a_node("b", images=frozenset({"i"})))
    requests = [a_request(), a_request(images=frozenset({"j"})), a_request(images=frozenset({"i"})), a_request()]
    assert [node_of(request, fleet) for request in requests] == ["a", "a", "b", "a"]


def test_a_newly_requested_label_value_splits_node_classes():
    fleet = a_fleet(a_node("a", labels={"disk": "ssd"}), a_node("b", labels={"disk": "hdd"}))
    values = ["*", "hdd", "ssd", "tape"]
    assert [node_of(a_request(labels={"disk": value}), fleet) for value in values] == ["a", "b", "a", None]


def test_a_consumed_spare_changes_class():
    fleet = a_fleet(a_node("a", spare=Spare()), a_node("b"))
    assert node_of(a_request(spare="avoid"), fleet) == "b"
    fleet.put_claim(a_claim("a", ask=2))
    assert node_of(a_request(spare="avoid"), fleet) == "a"


def test_contended_ports_get_a_bucket_index():
    names = [f"n{number}" for number in range(10)]
    claims = [a_claim(name, ports=("80/tcp",)) for name in names[:9]]
    fleet = a_fleet(*(a_node(name) for name in names), claims=claims)
    request = a_request(ports=("80/tcp",))
    with patch.object(pool_index, "PORT_INDEX_THRESHOLD", 1):
        results = [(node_of(request, fleet), fleet.index(POOL).bucket_index(request).ports) for _ in range(3)]
    assert results == [("n9", ()), *[("n9", ("80/tcp",))] * 2]


def test_an_index_is_built_lazily_per_pool_and_not_shared_with_copies():
    fleet = a_fleet(a_node("a"), a_node("b", pool="next"))
    with patch.object(PoolIndex, "touch", autospec=True) as touched:
        node_of(a_request(), fleet)
        fleet.put_claim(a_claim("b"))
        fleet.copy().put_claim(a_claim("a"))
        assert touched.call_count == 0
        fleet.put_claim(a_claim("a"))
        assert touched.call_count == 1


def test_ties_break_by_name_regardless_of_unrequested_resources():
    fleet = a_fleet(a_node("a", vcpu(4, 0, 64)), a_node("b", vcpu(4, 0, 512)), claims=[a_claim("b", ask=vcpu(0, 0, 1))])
    assert node_of(a_request(ask=1), fleet) == "a"
