"""Indexed placement matches the full plan after any sequence of writes."""

from dataclasses import replace
from unittest.mock import patch

import pytest
from hypothesis import example, given, settings

from rmctl.placement import WEIGHTED, Unschedulable, place, plan
from rmctl.placement.explain.trace import summary
from rmctl.placement.index import buckets, pool_index
from rmctl.placement.index.buckets import SortedNames
from rmctl.placement.result import MAX_REASONS
from tests.support.placement_random import NAMES, Source, sources
from tests.support.sampling import share


def first_ten(result):
    return result.ranked[:10] if not isinstance(result.outcome, Unschedulable) else ()


def answers(result):
    """Return the result, the node count, and the leading rejection reasons in display order."""
    counted = list(result.refused.items())[:MAX_REASONS] if isinstance(result.outcome, Unschedulable) else []
    return result.outcome, result.nodes, counted


@pytest.mark.req("F152", "P51", "P111")
@settings(max_examples=share(1500), deadline=None)
@given(sources)
@example(Source(128_093_521_654))
@pytest.mark.slow
def test_indexed_placement_matches_the_full_plan(source):
    """Interleaves writes and requests on one view, and compares every result and rejection count.

    The explicit example fits inside a reservation, on a node that is otherwise full.
    """
    world = source.world()
    fleet = world.fleet()
    for _ in range(12):
        request_ = source.request()
        policy = source.any(world.policy, world.policy, source.policy())
        indexed, full = place(request_, fleet, policy, first=source.any(0, 10)), plan(request_, fleet, policy)
        assert answers(indexed) == answers(full)
        if indexed.ranked:
            assert summary(indexed, policy.ranking) == summary(full, policy.ranking)
        for _ in range(source.any(0, 1, 3)):
            verb, value = source.write()
            getattr(fleet, verb)(value)


@settings(max_examples=share(500), deadline=None)
@given(sources)
def test_the_top_ten_nodes_match_the_full_plan(source):
    world, request_ = source.world(), source.request()
    fleet = world.fleet()
    indexed, full = place(request_, fleet, world.policy, first=10), plan(request_, fleet, world.policy)
    assert first_ten(indexed) == first_ten(full)
    assert summary(indexed, world.policy.ranking) == summary(full, world.policy.ranking)


@settings(max_examples=share(300), deadline=None)
@given(sources)
def test_a_seeded_random_choice_picks_the_same_node(source):
    world = source.world()
    policy = source.policy()
    policy = type(policy)(tiers=policy.tiers, ranking=WEIGHTED._replace(top_n=3), provisioning=policy.provisioning)
    fleet, request_ = world.fleet(), source.request()
    for seed in range(5):
        assert place(request_, fleet, policy, seed=seed).outcome == plan(request_, fleet, policy, seed=seed).outcome


@settings(max_examples=share(200), deadline=None)
@given(sources)
@pytest.mark.slow
def test_the_index_stays_exact_under_cache_eviction(source):
    """With tiny limits, few indexes and sort orders are cached, and every port gets an index."""
    with (
        patch.multiple(pool_index, MAX_BUCKET_INDEXES=2, MAX_CLASSES=-40, PORT_INDEX_THRESHOLD=0),
        patch.object(buckets, "MAX_CACHED_ORDERS", 1),
    ):
        world = source.world()
        fleet = world.fleet()
        for _ in range(20):
            request_ = source.request()
            assert answers(place(request_, fleet, world.policy)) == answers(plan(request_, fleet, world.policy))
            verb, value = source.write()
            getattr(fleet, verb)(value)


@given(sources)
def test_placement_does_not_modify_the_view(source):
    world = source.world()
    fleet = world.fleet()
    revision = fleet.revision
    place(source.request(), fleet, world.policy)
    assert (fleet, fleet.revision) == (world.fleet(), revision)


@given(sources)
def test_names_stay_sorted(source):
    with patch.object(buckets, "CHUNK_SIZE", 2):
        names, model = SortedNames(NAMES[:3]), set(NAMES[:3])
        for _ in range(60):
            name = source.any(*NAMES)
            (names.remove if name in model else names.add)(name)
            model ^= {name}
            assert (list(names), len(names), bool(names)) == (sorted(model), len(model), bool(model))


VARIED = (
    "exclusive forbid images labels members override_reservation peers role same_zone selector spare template "
    "tenant excluded separate devices start end at_once holders"
).split()


@settings(max_examples=share(500), deadline=None)
@given(sources)
@pytest.mark.slow
def test_a_cached_result_is_not_reused_for_a_different_request(source):
    """Varies one request field at a time against an unchanged view."""
    world, original = source.world(), source.request()
    fleet = world.fleet()
    for _ in range(25):
        field = source.any(*VARIED)
        other = replace(original, **{field: getattr(source.request(), field)})
        for request_ in (other, original):
            assert answers(place(request_, fleet, world.policy)) == answers(plan(request_, fleet, world.policy))
