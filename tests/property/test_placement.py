"""Properties of the placer on small random fleets."""

import json

import pytest
from hypothesis import example, given, settings

from rmctl.placement import Placed, Provision, Unschedulable, plan
from rmctl.placement.amounts import SCALE
from rmctl.placement.claims import devices_on
from rmctl.placement.context import context_of
from rmctl.placement.criteria import CRITERIA
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import SUMMARY_FIELDS, describe_plan, summary
from rmctl.placement.filters import FILTERS
from rmctl.placement.reservations import reserved_shares, unreserved_nodes, upcoming_shares
from tests.support.placement_brute import reference_place
from tests.support.placement_random import Source, World, sources
from tests.support.placement_results import plain
from tests.support.sampling import share
from tests.support.traces import trace

thorough = settings(max_examples=share(1500), deadline=None)


@pytest.mark.req("F152", "F169", "F180")
@thorough
@given(sources)
@example(Source(33_607_532))
def test_the_plan_matches_the_reference_implementation(source):
    """The explicit example fits on a cordoned node, inside a reservation that leases the node."""
    world, request_ = source.world(), source.request()
    result = plan(request_, world.fleet(), world.policy)
    refused = result.refused if isinstance(result.outcome, Unschedulable) else {}
    assert (plain(result.outcome), refused) == reference_place(world, request_)


@pytest.mark.req("P19")
@given(sources)
def test_planning_is_pure_and_deterministic(source):
    world, request_ = source.world(), source.request()
    fleet = world.fleet()
    revision = fleet.revision
    first = plan(request_, fleet, world.policy, seed=7)
    assert (fleet, fleet.revision) == (world.fleet(), revision)
    assert plan(request_, fleet, world.policy, seed=7) == first


def seen_by(request_, fleet, outcome):
    """Return the chosen node's state during the request's window, or its views that have the placement's terms."""
    if outcome.inside is None:
        return [fleet.node(outcome.node).over(request_)]
    shares = (share for find in (reserved_shares, upcoming_shares, unreserved_nodes) for share in find(request_, fleet))
    return [share.node for share in shares if share.inside == outcome.inside and share.node.name == outcome.node]


@pytest.mark.req("P24")
@given(sources)
def test_the_chosen_node_passes_every_filter(source):
    world, request_ = source.world(), source.request()
    fleet = world.fleet()
    outcome = plan(request_, fleet, world.policy).outcome
    if isinstance(outcome, Placed):
        tier = next(tier for tier in world.policy.tiers if tier.name == outcome.tier)
        views, context = seen_by(request_, fleet, outcome), context_of(request_, fleet, tier)
        results = [[name for name, rule in FILTERS if rule(request_, node, context) is not None] for node in views]
        broken = min(results, key=len)
        assert broken in ([], ["excluded"] if outcome.node in request_.second_chance else [])


@pytest.mark.req("P10")
@given(sources)
def test_the_order_of_writes_is_irrelevant(source):
    world, request_, random = source.world(), source.request(), source.random
    nodes, claims = list(world.nodes), list(world.claims)
    random.shuffle(nodes)
    random.shuffle(claims)
    shuffled = World(tuple(nodes), tuple(claims), world.policy).fleet()
    assert plan(request_, shuffled, world.policy) == plan(request_, world.fleet(), world.policy)


@given(sources)
def test_adding_a_node_never_makes_a_request_unschedulable(source):
    world, request_, extra = source.world(), source.request(), source.node()
    fleet = world.fleet()
    before = plan(request_, fleet, world.policy)
    capped = any(tier.elastic and tier.max_nodes is not None for tier in world.policy.tiers)
    peers = request_.peers | request_.together
    known = fleet.node(extra.name) is not None or any(c.node == extra.name and c.owner in peers for c in world.claims)
    fleet.put_node(extra)
    if not (known or (capped and isinstance(before.outcome, Provision)) or isinstance(before.outcome, Unschedulable)):
        assert not isinstance(plan(request_, fleet, world.policy).outcome, Unschedulable)


@pytest.mark.req("P23")
@given(sources)
def test_an_unschedulable_plan_has_one_rejection_per_node(source):
    world, request_ = source.world(), source.request()
    fleet = world.fleet()
    result = plan(request_, fleet, world.policy)
    if isinstance(result.outcome, Unschedulable) and not world.policy.archived:
        assert [rejection.node for rejection in result.rejections] == [node.name for node in fleet.pool("main")]


@pytest.mark.req("F153")
@settings(max_examples=share(500), deadline=None)
@given(sources)
def test_the_trace_agrees_with_the_plan_on_every_node(source):
    world, request_ = source.world(), source.request()
    fleet = world.fleet()
    result, traced = plan(request_, fleet, world.policy), trace(request_, fleet, world.policy)
    if world.policy.archived:
        return
    first = {node.node: node.refusals[0] for node in traced.nodes if node.refusals}
    assert first == {rejection.node: rejection.text for rejection in result.rejections}
    ranked = [node.node for node in traced.nodes if node.verdict in ("chosen", "kept")]
    assert ranked == [entry.node for entry in result.ranked]
    assert sorted(node.node for node in traced.nodes) == [node.name for node in fleet.pool("main")]
    assert traced.message == describe_plan(result)


@given(sources)
def test_a_summary_round_trips_through_json(source):
    world, request_ = source.world(), source.request()
    short = summary(plan(request_, world.fleet(), world.policy), world.policy.ranking)
    assert json.loads(json.dumps(short)) == short
    assert tuple(short) == SUMMARY_FIELDS


@settings(max_examples=share(300), deadline=None)
@given(sources)
def test_would_fit_suggests_at_most_five_changes_and_none_if_the_request_fits(source):
    world, request_ = source.world(), source.request()
    suggestions = would_fit(request_, world.fleet(), world.policy)
    refused = isinstance(plan(request_, world.fleet(), world.policy).outcome, Unschedulable)
    assert len(suggestions) <= (5 if refused else 0)


def replayed(fleet, writes):
    """Apply the writes to `fleet` and to a dictionary model, and return the model's nodes and claims."""
    nodes, claims = {}, {}
    for verb, value in writes:
        getattr(fleet, verb)(value)
        match verb:
            case "put_node":
                nodes[value.name] = value
            case "remove_node":
                nodes.pop(value, None)
            case "put_claim":
                claims[value.allocation] = value
            case "drop_claim":
                claims.pop(value, None)
    return tuple(nodes.values()), tuple(claims.values())


@given(sources)
def test_an_incrementally_updated_view_equals_a_rebuilt_view(source):
    world, request_ = source.world(), source.request()
    writes = [source.write() for _ in range(30)]
    fleet = World((), (), world.policy).fleet()
    nodes, claims = replayed(fleet, writes)
    rebuilt = World(nodes, claims, world.policy).fleet()
    assert fleet == rebuilt
    assert plan(request_, fleet, world.policy) == plan(request_, rebuilt, world.policy)


@given(sources)
def test_writes_to_a_copy_do_not_affect_the_original(source):
    world = source.world()
    fleet = world.fleet()
    twin = fleet.copy()
    for _ in range(5):
        twin.put_claim(source.claim())
    for node in world.nodes:
        twin.remove_node(node.name)
    for node in world.nodes:
        fleet.put_node(node)
    assert fleet == world.fleet()


@pytest.mark.req("P100")
@given(sources)
def test_every_criterion_scores_between_zero_and_scale(source):
    world, request_ = source.world(), source.request()
    fleet = world.fleet()
    for tier in world.policy.tiers:
        context = context_of(request_, fleet, tier)
        nodes = [node.over(request_) for node in fleet.pool("main")]
        fitting = [node for node in nodes if node.free.covers(request_.asked)]
        fitting = [node for node in fitting if not devices_on(request_, node, binpack=True).filter]
        scores = [rule(request_, node, context) for node in fitting for rule in CRITERIA.values()]
        assert all(0 <= value <= SCALE for value in scores)
