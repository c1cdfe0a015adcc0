"""The placement filters: which nodes each accepts, and its rejection reasons."""

from dataclasses import replace
from typing import Any

import pytest

from rmctl.placement import Amounts, Claim, InvalidRequest, NodeView, Request, Spare, plan
from rmctl.placement.context import context_of
from rmctl.placement.filters import FILTERS, Rejection, first_rejection, list_rejections
from tests.support.placement_worlds import LOCAL, ONE_TIER, a_claim, a_fleet, a_node, a_request, vcpu


def rejection_reason(request, *nodes, claims=()):
    """Returns the reason that the first node is rejected, or None if it passes every filter."""
    fleet = a_fleet(*nodes, claims=claims)
    rejection = first_rejection(request, fleet.node(nodes[0].name), context_of(request, fleet, LOCAL))
    return rejection and rejection.text


@pytest.mark.req("F154", "F155", "F156", "F157")
@pytest.mark.parametrize(
    ("request_", "node", "text"),
    [
        (a_request(pin="a"), a_node(), None),
        (a_request(pin="b"), a_node(), "is excluded: the job is pinned to b"),
        (a_request(), a_node(pool="spare"), "is in pool spare"),
        (a_request(), a_node(tier="gold"), "is in tier gold, which the pool does not define"),
        (a_request(), a_node(tier=""), "is not in any tier"),
        (a_request(excluded={"b": "recovering from this node"}), a_node(), None),
        (a_request(excluded={"a": "recovering from this node"}), a_node(), "is excluded: recovering from this node"),
    ],
)
def test_nodes_are_filtered_by_pin_pool_tier_and_exclusion(request_: Request, node: NodeView, text: str | None):
    assert rejection_reason(request_, node) == text


UNSCHEDULABLE_REASONS = {
    "unreachable": "is unreachable",
    "no inventory": "has no inventory",
    "terminating": "is terminating",
    "unhealthy": "is unhealthy",
    "not ready": "is not ready",
    "cordoned": "is cordoned",
}


@pytest.mark.req("F158", "F159", "F178", "F179", "FA5", "P30")
@pytest.mark.parametrize("tenant", [None, "acme", "cordoned"])
@pytest.mark.parametrize("reason", UNSCHEDULABLE_REASONS)
def test_an_unschedulable_node_rejects_every_tenant(reason: str, tenant: str | None):
    request = a_request(tenant=tenant, override_reservation=True)
    assert rejection_reason(request, a_node(no_schedule=(reason,))) == UNSCHEDULABLE_REASONS[reason]


@pytest.mark.req("FA2", "P26", "P27", "P28", "P29", "PD11")
@pytest.mark.parametrize(
    ("tenant", "no_schedule", "text"),
    [
        (None, (), None),
        ("acme", ("dedicated=acme",), None),
        ("zen", ("dedicated=acme",), "is dedicated to tenant acme"),
        (None, ("dedicated=acme",), "is dedicated to tenant acme"),
        ("acme", ("cordoned", "dedicated=acme"), "is cordoned"),
        ("acme", ("dedicated=acme", "dedicated=zen"), "is dedicated to tenant zen"),
    ],
)
def test_a_dedicated_node_accepts_only_its_tenant(tenant: str | None, no_schedule: tuple[str, ...], text: str | None):
    assert rejection_reason(a_request(tenant=tenant), a_node(no_schedule=no_schedule, booted=False)) == text


@pytest.mark.req("F160", "F192")
@pytest.mark.parametrize(
    ("fields", "spare", "text"),
    [
        ({"template": "live"}, Spare(("vod", "xyz"), exclusive=True), "is reserved for template vod or xyz"),
        ({"template": "vod"}, Spare(("vod",), exclusive=True), None),
        ({"template": "live"}, Spare(("vod",)), None),
        ({"template": "live", "override_reservation": True}, Spare(("vod",), exclusive=True), None),
        ({"template": "live"}, Spare(("vod",), exclusive=True, consumed=True), None),
    ],
)
def test_an_exclusive_spare_accepts_only_its_templates(fields: dict[str, Any], spare: Spare, text: str | None):
    assert rejection_reason(a_request(**fields), a_node(spare=spare)) == text


@pytest.mark.req("F161", "P46", "P51", "P52")
@pytest.mark.parametrize(
    ("asked", "labels", "text"),
    [
        ({"rmctl/cap.gpu": "*"}, {}, "lacks capability gpu"),
        ({"rmctl/cap.gpu": "*"}, {"rmctl/cap.gpu": ""}, None),
        ({"rmctl/driver.container": "*"}, {}, "lacks a container engine"),
        ({"disk": "ssd"}, {"disk": "hdd"}, "lacks label disk=ssd"),
        ({"disk": "ssd"}, {"disk": "ssd"}, None),
        ({"b": "*", "a": "1"}, {}, "lacks label b"),
    ],
)
def test_a_node_needs_all_labels_and_the_first_missing_one_is_named(
    asked: dict[str, str], labels: dict[str, str], text: str | None
):
    assert rejection_reason(a_request(labels=asked), a_node(labels=labels)) == text


@pytest.mark.req("F68", "F162", "F163", "F203", "PA3")
@pytest.mark.parametrize(
    ("ask", "has", "used", "text"),
    [
        (4, 4, None, None),
        (3, 1, None, "has 1 vCPU free, 3 needed"),
        (2.345, 2.3, None, "has 2.3 vCPU free, 2.345 needed"),
        (vcpu(1, 3), vcpu(4, 2), None, "has 2 cores free, 3 needed"),
        (vcpu(1, 2), vcpu(4, 1), None, "has 1 core free, 2 needed"),
        (vcpu(1), vcpu(4, 0), None, None),
        (vcpu(1, 0, 512), vcpu(4, 0, 256), None, "has 256 MiB of memory free, 512 needed"),
        (3, 4, 1.5, "has 2.5 vCPU free, 3 needed"),
        (1, 4, 5, "has 0 vCPU free, 1 needed"),
    ],
)
def test_the_first_insufficient_resource_is_reported(ask: Any, has: Any, used: float | None, text: str | None):
    claims = [] if used is None else [a_claim("a", ask=used)]
    assert rejection_reason(a_request(ask=ask), a_node(has=has), claims=claims) == text


def test_the_first_job_of_a_group_needs_capacity_for_the_whole_group():
    assert rejection_reason(a_request(ask=1, room=vcpu(6)), a_node(has=4)) == "has 4 vCPU free, 6 needed"


@pytest.mark.req("P63")
@pytest.mark.parametrize(("source", "text"), [("agent", "lacks capability gpu"), ("system", None)])
def test_a_system_label_is_ignored_unless_the_system_set_it(source: str, text: str | None):
    node = replace(a_node(), labels={"rmctl/cap.gpu": ("1", source)})
    assert rejection_reason(a_request(labels={"rmctl/cap.gpu": "*"}), node) == text


@pytest.mark.req("F164", "F211", "F212", "F213")
@pytest.mark.parametrize(
    ("fields", "port", "text"),
    [
        ({"ports": ("80/tcp", "8000/tcp")}, "8000/tcp", "has port 8000/tcp in use"),
        ({"ports": ("8000/udp",)}, "8000/tcp", None),
        ({}, "8000/tcp", None),
        ({"group_ports": ("80/tcp", "81/tcp")}, "81/tcp", "has port 81/tcp in use"),
    ],
)
def test_a_port_can_be_used_once(fields: dict[str, Any], port: str, text: str | None):
    assert rejection_reason(a_request(**fields), a_node(), claims=[a_claim("a", ports=(port,))]) == text


ORIGIN = "ch/primary/origin"
BESIDE_ORIGIN = {"peers": [ORIGIN]}


@pytest.mark.req("F79", "F80", "F81", "F83", "F91", "F92", "F93", "F94", "F95", "F96", "F166", "F167", "F168")
@pytest.mark.parametrize(
    ("fields", "claim", "text"),
    [
        ({"exclusive": True}, a_claim("a"), "is in use by other jobs, but exclusive use is required"),
        ({"exclusive": True, "together": [ORIGIN]}, a_claim("a", ORIGIN), None),
        ({}, a_claim("a", "solo/primary/x", exclusive=True), "is used exclusively by solo/primary/x"),
        ({"together": ["ch/primary/solo"]}, a_claim("a", "ch/primary/solo", exclusive=True), None),
        ({"separate": [ORIGIN]}, a_claim("a", ORIGIN), f"is excluded: the job must avoid {ORIGIN}"),
        ({"separate": [ORIGIN]}, a_claim("a", "ch/backup/origin"), None),
        ({"together": [ORIGIN]}, a_claim("b", ORIGIN), f"is excluded: the job must run with {ORIGIN} on b"),
        ({"together": [ORIGIN]}, a_claim("a", ORIGIN), None),
        ({"together": [ORIGIN]}, a_claim("b", "ch/backup/origin"), None),
        (
            {"same_zone": "hard", **BESIDE_ORIGIN},
            a_claim("b", ORIGIN),
            f"is excluded: the job must run with {ORIGIN} in zone z-b",
        ),
        ({"same_zone": "hard", **BESIDE_ORIGIN}, a_claim("a", ORIGIN), None),
        ({"same_zone": "soft", **BESIDE_ORIGIN}, a_claim("b", ORIGIN), None),
        ({"same_zone": "off", **BESIDE_ORIGIN}, a_claim("b", ORIGIN), None),
        ({"same_zone": "hard", **BESIDE_ORIGIN}, a_claim("b"), None),
    ],
)
def test_exclusivity_affinity_and_anti_affinity(fields: dict[str, Any], claim: Claim, text: str | None):
    assert rejection_reason(a_request(**fields), a_node("a"), a_node("b"), claims=[claim]) == text


def test_a_migrating_peer_counts_on_both_nodes_and_in_both_zones():
    moving = [a_claim(node, "ch/primary/origin") for node in "ab"]
    beside = a_request(same_zone="hard", peers=["ch/primary/origin"], together=["ch/primary/origin"])
    reasons = [
        rejection_reason(beside, a_node(name), *(a_node(n) for n in "abc" if n != name), claims=moving)
        for name in "abc"
    ]
    assert reasons == [None, None, "is excluded: the job must run with ch/primary/origin on a"]


FAILS_EVERY_FILTER = a_request(
    ask=9,
    pin="elsewhere",
    pool="other",
    excluded={"a": "recovering from this node"},
    template="live",
    labels={"gpu": "*"},
    ports=("80/tcp",),
    exclusive=True,
    separate=["ch/primary/x"],
    together=["ch/primary/y"],
    same_zone="hard",
    peers=["ch/primary/y"],
)
ALL_REJECTIONS = (
    ("pin", "is excluded: the job is pinned to elsewhere"),
    ("pool", "is in pool main"),
    ("tier", "is in tier gold, which the pool does not define"),
    ("excluded", "is excluded: recovering from this node"),
    ("schedulable", "is not ready"),
    ("labels", "lacks label gpu"),
    ("fits", "has 3 vCPU free, 9 needed"),
    ("ports", "has port 80/tcp in use"),
    ("exclusive", "is in use by other jobs, but exclusive use is required"),
    ("separate", "is excluded: the job must avoid ch/primary/x"),
    ("together", "is excluded: the job must run with ch/primary/y on b"),
    ("zone", "is excluded: the job must run with ch/primary/y in zone z-b"),
)


@pytest.mark.req("F169", "P23", "P24")
def test_rejections_are_listed_in_filter_order_and_the_first_wins():
    fleet = a_fleet(
        a_node("a", tier="gold", no_schedule=("not ready", "cordoned")),
        a_node("b"),
        claims=[a_claim("a", "ch/primary/x", ports=("80/tcp",)), a_claim("b", "ch/primary/y")],
    )
    context = context_of(FAILS_EVERY_FILTER, fleet, LOCAL)
    assert list_rejections(FAILS_EVERY_FILTER, fleet.node("a"), context) == tuple(
        Rejection("a", *pair) for pair in ALL_REJECTIONS
    )
    assert first_rejection(FAILS_EVERY_FILTER, fleet.node("a"), context) == Rejection("a", *ALL_REJECTIONS[0])


def test_filters_run_in_the_documented_order():
    documented = (
        "pin pool tier excluded schedulable reserved labels fits ports fits topology exclusive separate together zone"
    )
    assert [name for name, _ in FILTERS] == documented.split()


@pytest.mark.req("F214")
def test_a_migrating_job_holds_capacity_on_both_nodes():
    fleet = a_fleet(a_node("a"), a_node("b"), claims=[a_claim("a", ask=3), a_claim("b", ask=3)])
    request = a_request(ask=2)
    assert [rejection.text for rejection in plan(request, fleet, ONE_TIER).rejections] == [
        "has 1 vCPU free, 2 needed"
    ] * 2


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        pytest.param({"ask": Amounts()}, "amounts", marks=pytest.mark.req("P6")),
        pytest.param({"ask": Amounts(-1)}, "amounts", marks=pytest.mark.req("PA1")),
        pytest.param({"ask": Amounts(1.5)}, "amounts", marks=pytest.mark.req("PA1")),
        pytest.param({"ask": Amounts(True)}, "amounts", marks=pytest.mark.req("PA1")),
        pytest.param({"ask": 2, "room": vcpu(1)}, "room"),
        pytest.param({"ports": ("80",)}, "ports"),
        pytest.param({"ports": ("65536/tcp",)}, "ports"),
    ],
)
def test_a_malformed_request_is_rejected_before_planning(fields, field):
    with pytest.raises(InvalidRequest) as caught:
        a_request(**fields)
    assert (caught.value.code, caught.value.field) == ("INVALID_INPUT", field)
