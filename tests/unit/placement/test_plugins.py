"""Placement plugins: their return values, their effect on ranking, and the handling of misbehaving plugins."""

from __future__ import annotations

import math
import sys
from itertools import count

import pytest

from rmctl.placement import WEIGHTED, Placed, PoolPolicy, Ranking, place, plan, ranking_from
from rmctl.placement.amounts import SCALE
from rmctl.placement.plugins.interface import Plugin, Scorer
from rmctl.placement.policy import reweighted, with_scorers
from tests.support.placement_gpus import a_gpu_node, gpus
from tests.support.placement_worlds import LOCAL, a_claim, a_fleet, a_node, a_request
from tests.support.traces import trace

FLEET = a_fleet(a_node("a"), a_node("b"), a_node("c"))


def policy_with(*plugins: Plugin, ranking: Ranking = WEIGHTED) -> PoolPolicy:
    scorers = [(scorer.id, scorer.weight) for plugin in plugins for scorer in plugin.scorers]
    return PoolPolicy(tiers=(LOCAL,), ranking=with_scorers(ranking, scorers), plugins=plugins)


def filtering(rule, name="f") -> Plugin:
    return Plugin("p", filters={name: rule})


def scoring(rule, weight=1.0) -> Plugin:
    return Plugin("p", scorers=(Scorer("s", rule, weight),))


def picking(rule) -> Plugin:
    return Plugin("p", pickers={"gpu": rule})


def loops(*_):
    while True:
        pass


def swallows(*_):
    while True:
        try:
            while True:
                try:
                    len("x")
                except BaseException:  # noqa: S110
                    pass
        except BaseException:
            len("y")


def hides(*_):
    """Exhausts its step budget, then swallows the exception and returns normally."""
    try:
        loops()
    except BaseException:
        return


def raises(*_):
    raise ValueError("no such rack")


class Unspeakable(Exception):
    def __str__(self):
        raise RuntimeError("not even that")

    __repr__ = __str__


def raises_unprintable(*_):
    raise Unspeakable


class Incomparable(float):
    def __lt__(self, other):
        raise RuntimeError("not to be compared")

    __gt__ = __lt__


def outcome_of(policy, fleet=FLEET, **fields):
    return plan(a_request(**fields), fleet, policy).outcome


@pytest.mark.req("P24")
def test_a_plugin_filter_sees_only_nodes_that_pass_the_built_in_filters():
    visited = []

    def rule(request, node):
        visited.append(node.name)
        return "rack r13" if node.name == "a" else None

    fleet = a_fleet(a_node("a"), a_node("b", no_schedule=("cordoned",)), a_node("c"))
    result = plan(a_request(), fleet, policy_with(filtering(rule)))
    assert sorted(set(visited)) == ["a", "c"]
    assert [(rejection.node, rejection.text) for rejection in result.rejections] == [
        ("a", "is rejected by f: rack r13"),
        ("b", "is cordoned"),
    ]


@pytest.mark.req("PA25")
def test_indexed_and_full_placement_agree_under_a_plugin_filter():
    policy = policy_with(filtering(lambda request, node: "not here" if node.name != "c" else True))
    assert place(a_request(), FLEET, policy).outcome == plan(a_request(), FLEET, policy).outcome
    assert place(a_request(), FLEET, policy).outcome.node == "c"
    nowhere = policy_with(filtering(lambda request, node: "not here"))
    assert place(a_request(), FLEET, nowhere).outcome == plan(a_request(), FLEET, nowhere).outcome


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (raises, "failed: ValueError: no such rack"),
        (loops, "exceeded the step limit"),
        (swallows, "exceeded the step limit"),
        (hides, "exceeded the step limit"),
        (lambda request, node: sys.exit(3), "failed: SystemExit: 3"),
        (lambda request, node: throws(KeyboardInterrupt()), "failed: KeyboardInterrupt"),
        (lambda request, node: throws(GeneratorExit()), "failed: GeneratorExit"),
        (raises_unprintable, "failed with an unprintable exception"),
        (lambda request, node: Unspeakable(), "returned a value of type Unspeakable, expected None or a reason"),
        (lambda request, node: (item for item in ()), "returned a value of type generator, expected"),
        (lambda request, node: 10**400, "returned a value of type int, expected None or a reason"),
        (lambda request, node: "bad \ud800\n\x1b[31mred", r"bad \ud800\n\x1b[31mred"),
        (lambda request, node: f"{object()} is in the way", "<object object> is in the way"),
        (lambda request, node: 5, "returned 5, expected None or a reason"),
        (lambda request, node: "", "returned '', expected None or a reason"),
        (lambda: None, "failed: TypeError"),
    ],
)
def test_a_misbehaving_filter_rejects_the_node_with_a_reason(rule, reason):
    result = plan(a_request(), FLEET, policy_with(filtering(rule)))
    assert not result.placed
    assert all(rejection.text.startswith(f"is rejected by f: {reason}") for rejection in result.rejections)


def throws(error):
    raise error


def test_a_long_reason_is_truncated():
    result = plan(a_request(), FLEET, policy_with(filtering(lambda request, node: "x" * 3_000_000)))
    assert [rejection.text for rejection in result.rejections] == ["is rejected by f: " + "x" * 299 + "…"] * 3


def test_a_str_subclass_is_read_as_a_plain_string():
    class Word(str):
        __slots__ = ()

        def __len__(self):
            raise RuntimeError("not to be measured")

    result = plan(a_request(), FLEET, policy_with(filtering(lambda request, node: Word("no"))))
    assert {rejection.text for rejection in result.rejections} == {"is rejected by f: no"}


@pytest.mark.parametrize(
    "change",
    [
        lambda request, node: node.labels.clear(),
        lambda request, node: node.labels.update({"rmctl/cap.magic": ("1", "system")}),
        lambda request, node: node.claims.clear(),
        lambda request, node: node.claims.update(x=1),
        lambda request, node: node.board.layout.attributes[0].update(gpuModel="H200"),
        lambda request, node: node.board.layout.by_kind.clear(),
        lambda request, node: request.labels.clear(),
        lambda request, node: request.excluded.update(a="no"),
        lambda request, node: object.__setattr__(node, "claims", {}),
        lambda request, node: object.__setattr__(request, "labels", {}),
        lambda request, node: node.board.layout.memo.clear(),
    ],
)
def test_a_rule_cannot_mutate_its_arguments(change):
    fleet = a_fleet(a_gpu_node("a", 2, labels={"rack": "r1"}, gpuModel="H100"), claims=[a_claim("a")])
    request = a_request(labels={"rack": "r1"}, excluded={"b": "tried"}, devices=(gpus(1),))
    calls = count()

    def rule(request, node):
        next(calls)
        change(request, node)

    def seen():
        node = fleet.node("a")
        return repr((request, node, node.board.layout.by_kind)), len(node.board.layout.memo)

    assert plan(request, fleet, policy_with(filtering(lambda request, node: None))).placed
    before = seen()
    plan(request, fleet, policy_with(filtering(rule)))
    assert (seen(), next(calls)) == (before, 1)


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (raises, "failed: ValueError"),
        (loops, "exceeded the step limit"),
        (lambda r, n: "high", "returned 'high', expected a number"),
    ],
)
def test_a_misbehaving_scorer_rejects_the_node_with_a_reason(rule, reason):
    result = plan(a_request(), FLEET, policy_with(scoring(lambda r, n: rule(r, n) if n.name == "a" else 1)))
    assert [
        (rejection.node, rejection.text.startswith(f"is rejected by s: {reason}")) for rejection in result.rejections
    ] == [("a", True)]
    assert result.outcome.node == "b"


def test_the_previous_trace_function_is_restored():
    before = sys.gettrace()
    outcome_of(policy_with(filtering(loops)))
    assert sys.gettrace() is before


@pytest.mark.req("P101", "PD16")
@pytest.mark.parametrize(
    ("score", "counts"),
    [
        (0.5, 0.5),
        (7, 1),
        (-3, 0),
        (math.nan, 0),
        (math.inf, 1),
        (1, 1),
        pytest.param(10**400, 1, id="huge"),
        (Incomparable(0.5), 0.5),
    ],
)
def test_scores_are_clamped(score, counts):
    ranking = Ranking(((("booted", 1000),),))
    result = plan(a_request(), FLEET, policy_with(scoring(lambda r, n: score), ranking=ranking))
    assert result.ranked[0].key == (round((1 + counts) * 1000 * SCALE),)


@pytest.mark.req("P102")
def test_a_scorer_weight_defaults_to_one():
    assert Scorer("s", raises).weight == 1
    plain = Ranking(((("booted", 1000),),))
    assert with_scorers(plain, [("s", 1)]).levels == ((("booted", 1000), ("s", 1000)),)
    assert with_scorers(plain, [("s", 0.25)]).levels == ((("booted", 1000), ("s", 250)),)


@pytest.mark.req("P103")
def test_weights_override_any_id():
    ranking = with_scorers(WEIGHTED, [("s", 1)])
    changed = reweighted(ranking, {"s": 3, "binpack": 0.5, "spread": 0})
    assert changed.levels == ((("packing", 500), ("topology", 1000), ("s", 3000)),)
    assert reweighted(ranking, {"other": 3}) == ranking


def test_a_level_may_name_a_scorer():
    ranking = ranking_from({"levels": [{"s": 2}, ["packing"]]}, ["s"])
    assert with_scorers(ranking, [("s", 1)]) == ranking
    assert ranking.levels == ((("s", 2000),), (("packing", 1000),))


@pytest.mark.req("P104")
def test_the_highest_score_wins_and_ties_break_by_name():
    best = scoring(lambda request, node: 1 if node.name in "bc" else 0)
    assert outcome_of(policy_with(best, ranking=WEIGHTED._replace(top_n=1))).node == "b"
    assert place(a_request(), FLEET, policy_with(best)).outcome.node == "b"


@pytest.mark.req("P86")
def test_a_picker_wins_over_the_default_pick():
    fleet = a_fleet(a_gpu_node("a", 4))
    outcome = outcome_of(policy_with(picking(lambda r, n, able, wanted: able[-wanted:])), fleet, devices=(gpus(2),))
    assert [device.id for device in outcome.devices] == ["gpu-02", "gpu-03"]


@pytest.mark.req("P85")
def test_a_picker_is_not_called_when_there_is_no_choice():
    fleet = a_fleet(a_gpu_node("a", 2))
    assert isinstance(outcome_of(policy_with(picking(raises)), fleet, devices=(gpus(2),)), Placed)


@pytest.mark.req("P87")
@pytest.mark.parametrize(
    "rule",
    [
        lambda r, n, able, wanted: able[:1],
        lambda r, n, able, wanted: able[:3],
        lambda r, n, able, wanted: [able[0], able[0]],
        lambda r, n, able, wanted: [able[0], "foreign"],
        lambda r, n, able, wanted: 5,
        raises,
        loops,
    ],
    ids=["short", "long", "duplicate", "foreign", "nonsense", "exception", "loop"],
)
def test_an_invalid_pick_rejects_the_node(rule):
    fleet = a_fleet(a_gpu_node("a", 4))
    result = plan(a_request(devices=(gpus(2),)), fleet, policy_with(picking(rule)))
    assert [rejection.text for rejection in result.rejections] == [
        "is rejected by the picker for gpu: returned an invalid selection"
    ]


@pytest.mark.req("PD10")
def test_picked_devices_must_satisfy_the_topology():
    fleet = a_fleet(a_gpu_node("a", 3, links={(0, 1): "NV4", (1, 2): "PIX", (0, 2): "PIX"}))
    policy = policy_with(picking(lambda r, n, able, wanted: ["gpu-01", "gpu-02"]))
    result = plan(a_request(devices=(gpus(2, topology="nvlink-all"),)), fleet, policy)
    assert [rejection.text for rejection in result.rejections] == ["has no free set of 2 gpu connected by NVLink"]


def test_a_picker_is_offered_only_free_devices():
    fleet = a_fleet(a_gpu_node("a", 4), claims=[a_claim("a", devices=(("gpu-03", 1000),))])
    seen = []

    def rule(request, node, able, wanted):
        seen.append(able)
        return able[:wanted]

    outcome = outcome_of(policy_with(picking(rule)), fleet, devices=(gpus(1), gpus(1)))
    assert [device.id for device in outcome.devices] == ["gpu-00", "gpu-01"]
    assert seen[:2] == [("gpu-00", "gpu-01", "gpu-02"), ("gpu-01", "gpu-02")]


def test_a_pick_is_cached_for_the_whole_plan():
    """The job gets the devices that its node was accepted with, even if a second call would pick others."""
    calls = count()
    fleet = a_fleet(a_gpu_node("a", 4))
    outcome = outcome_of(
        policy_with(picking(lambda r, n, able, wanted: able[next(calls) :][:wanted])), fleet, devices=(gpus(2),)
    )
    assert [device.id for device in outcome.devices] == ["gpu-00", "gpu-01"]
    assert next(calls) == 1


def test_an_admission_rule_applies_to_the_whole_request():
    denying = Plugin("hours", admit=lambda request: f"{request.bundle} only at night")
    for result in (plan(a_request(), FLEET, policy_with(denying)), place(a_request(), FLEET, policy_with(denying))):
        assert result.outcome.reason == "hours: ch only at night"
    failing = Plugin("hours", admit=raises)
    assert outcome_of(policy_with(failing)).reason == "hours: failed: ValueError: no such rack"
    assert isinstance(outcome_of(policy_with(Plugin("hours", admit=lambda request: None))), Placed)


def test_each_rule_is_called_once_per_node_per_plan():
    calls = count()
    plan(a_request(), FLEET, policy_with(scoring(lambda r, n: next(calls) * 0)))
    assert next(calls) == 3


def test_a_trace_includes_plugin_rejections():
    result = trace(a_request(), FLEET, policy_with(filtering(lambda r, n: "no" if n.name == "b" else None)))
    assert {node.node: node.refusals for node in result.nodes} == {"a": (), "b": ("is rejected by f: no",), "c": ()}
