"""The ranking criteria and their precedence in the lexicographic ranking."""

import pytest

from rmctl.placement import Forbid, PoolPolicy, Spare, TierPolicy, plan
from rmctl.placement.amounts import SCALE
from rmctl.placement.context import context_of
from rmctl.placement.criteria import level_scores, packing, violations
from rmctl.placement.policy import LEXICOGRAPHIC
from tests.support.placement_worlds import ONE_TIER, a_claim, a_fleet, a_node, a_request, vcpu

SPREAD = PoolPolicy(tiers=(TierPolicy(name="local", packing="spread"),))

SPARE = {"spare": Spare()}
RESERVED = {"spare": Spare(("encode",))}
WARM = {"images": frozenset({"encoder:1", "base:2"})}
LUKEWARM = {"images": frozenset({"encoder:1"})}
IMAGES = frozenset({"encoder:1", "base:2"})


def winner(request, *nodes, claims=(), policy=ONE_TIER):
    return plan(request, a_fleet(*nodes, claims=claims), policy).outcome.node


ORDER = {
    "booted": (a_request(), {"booted": False}, {}),
    "avoided spare": (a_request(spare="avoid"), SPARE, {}),
    "some images": (a_request(images=IMAGES), {}, LUKEWARM),
    "more images": (a_request(images=IMAGES), LUKEWARM, WARM),
    "reserved spare": (a_request(template="encode"), SPARE, RESERVED),
    "preferred spare": (a_request(spare="prefer"), {}, SPARE),
    "avoided spare before images": (a_request(spare="avoid", images=IMAGES), SPARE | WARM, {}),
    "images before preferred spare": (a_request(spare="prefer", images=IMAGES), SPARE, WARM),
    "booted before avoided spare": (a_request(spare="avoid"), {"booted": False}, SPARE),
    "avoided spare before reserved spare": (a_request(spare="avoid", template="encode"), RESERVED, {}),
    "images before reserved spare": (a_request(template="encode", images=IMAGES), RESERVED, LUKEWARM),
    "reserved spare before preferred spare": (a_request(template="encode", spare="prefer"), SPARE, RESERVED),
}


@pytest.mark.req("F180", "F182", "F183", "F184", "F185", "F186", "F193", "F194", "F195", "F196", "FA3", "FA4")
@pytest.mark.parametrize(("request_", "worse", "better"), ORDER.values(), ids=ORDER)
def test_better_node_wins_regardless_of_name_order(request_, worse, better):
    assert winner(request_, a_node("a", **worse), a_node("b", **better)) == "b"


@pytest.mark.req("F189", "F190")
def test_ties_are_broken_by_name():
    assert winner(a_request(), a_node("n10"), a_node("n2"), a_node("n1")) == "n1"


@pytest.mark.req("F187")
@pytest.mark.parametrize(("policy", "node"), [(ONE_TIER, "b"), (SPREAD, "a")])
def test_binpack_takes_the_fuller_node_and_spread_the_emptier(policy, node):
    claims = [a_claim("a", ask=1), a_claim("b", ask=2)]
    assert winner(a_request(), a_node("a"), a_node("b"), claims=claims, policy=policy) == node


@pytest.mark.parametrize(
    ("ask", "has", "used", "share"),
    [
        (vcpu(1), vcpu(4), vcpu(1), 0.5),
        (vcpu(1, 1), vcpu(4, 4), vcpu(1), 0.375),
        (vcpu(1), vcpu(4, 8), vcpu(1, 8), 0.5),
    ],
)
def test_packing_score_is_the_mean_over_the_requested_resources(ask, has, used, share):
    fleet = a_fleet(a_node("a", has), claims=[a_claim("a", ask=used)])
    request = a_request(ask=ask)
    assert packing(request, fleet.node("a"), context_of(request, fleet, ONE_TIER.tiers[0])) == share * SCALE


@pytest.mark.req("F93", "F188")
@pytest.mark.parametrize(
    ("same_zone", "others", "node"),
    [("soft", [], "b"), ("soft", [a_claim("a")], "a"), ("off", [], "a")],
    ids=["the zone of a peer", "packing comes before the zone", "zones do not count"],
)
def test_peer_zone_is_the_lowest_priority_criterion(same_zone, others, node):
    request = a_request(same_zone=same_zone, peers=["ch/primary/origin"])
    nodes = [a_node("a", zone="z1"), a_node("b", zone="z2"), a_node("c", zone="z2")]
    assert winner(request, *nodes, claims=[a_claim("c", "ch/primary/origin", ask=4), *others]) == node


@pytest.mark.req("F191", "F192")
@pytest.mark.parametrize(
    ("tag", "claims"),
    [(Spare(("encode",)), [a_claim("b", ask=0.5)]), (Spare(("encode",), consumed=True), [])],
    ids=["carries a job", "has carried one"],
)
def test_consumed_spare_ranks_like_an_ordinary_node(tag, claims):
    nodes = [a_node("a"), a_node("b", spare=tag)]
    spread = [SPREAD] * 3
    requests = (a_request(template="encode"), a_request(spare="prefer"), a_request(spare="avoid"))
    assert [winner(r, *nodes, claims=claims, policy=p) for r, p in zip(requests, spread, strict=True)] == ["a"] * 3
    level = plan(requests[2], a_fleet(*nodes, claims=claims), SPREAD).ranked[1]
    assert (level.node, level_scores(LEXICOGRAPHIC, level.key)["avoid_spare"]) == ("b", 1.0)


@pytest.mark.req("F197")
def test_a_move_ranks_spares_like_any_other_node():
    nodes = [a_node("a", spare=Spare()), a_node("b"), a_node("c", spare=Spare())]
    ranked = plan(a_request(spare="any"), a_fleet(*nodes), ONE_TIER).ranked
    assert [entry.node for entry in ranked] == ["a", "b", "c"]
    assert len({entry.key for entry in ranked}) == 1


FORBID = Forbid(frozenset({"a"}), frozenset({"z-a", "z-b"}), frozenset({"local-servers"}))


@pytest.mark.req("F113", "F114")
@pytest.mark.parametrize(
    ("role", "forbid", "node", "flags"),
    [
        ("backup", FORBID, "a", ("sameNode", "sameAz", "sameCloud")),
        ("backup", FORBID, "b", ("sameAz", "sameCloud")),
        ("backup", FORBID, "c", ("sameCloud",)),
        ("backup", Forbid(), "a", ()),
        ("primary", FORBID, "a", ("sameNode", "sameAz", "sameCloud")),
    ],
)
def test_violations_lists_the_anti_affinity_rules_that_a_node_breaks(role, forbid, node, flags):
    assert violations(a_request(f"ch/{role}/encode", forbid=forbid), a_node(node)) == flags


@pytest.mark.req("F112", "F181", "F411")
def test_fewer_violations_outrank_every_other_criterion():
    backup = a_request("ch/backup/encode", forbid=FORBID, images=IMAGES)
    assert winner(backup, a_node("a", **WARM), a_node("b", **WARM), a_node("c", booted=False)) == "c"
