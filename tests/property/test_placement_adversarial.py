"""The index, the full plan and the reference implementation agree on adversarial fleets."""

from unittest.mock import patch

import pytest
from hypothesis import given, settings

from rmctl.placement import Unschedulable, place, plan
from rmctl.placement.explain.trace import summary
from rmctl.placement.index import bookings
from rmctl.placement.result import MAX_REASONS
from tests.support.placement_adversarial import adversaries
from tests.support.placement_brute import reference_place
from tests.support.placement_results import plain
from tests.support.sampling import share


def check_index_against_plan(request, fleet, world):
    indexed, full = place(request, fleet, world.policy, first=10), plan(request, fleet, world.policy)
    assert (indexed.outcome, indexed.nodes) == (full.outcome, full.nodes)
    assert list(indexed.refused.items())[:MAX_REASONS] == list(full.refused.items())[:MAX_REASONS]
    assert summary(indexed, world.policy.ranking) == summary(full, world.policy.ranking)
    assert all(summary(full, world.policy.ranking)["refusedCodes"].values())
    return full


def check_against_reference(request, full, world):
    refused = full.refused if isinstance(full.outcome, Unschedulable) else {}
    assert (plain(full.outcome), refused) == reference_place(world, request)


@pytest.mark.req("F152", "P51", "P65", "P111", "P131")
@settings(max_examples=share(700), deadline=None)
@given(adversaries)
@pytest.mark.slow
def test_index_plan_and_reference_agree_on_adversarial_fleets(source):
    """Compares the result, the top ten nodes and the rejection counts while nodes and claims change."""
    world = source.pool()
    fleet = world.fleet()
    check_against_reference(
        request := source.targeted_request(), check_index_against_plan(request, fleet, world), world
    )
    for _ in range(6):
        for _ in range(source.any(0, 1, 4)):
            source.disturb(fleet)
        check_index_against_plan(request := source.targeted_request(), fleet, world)
    check_against_reference(request, check_index_against_plan(request, fleet, world), source.world_of(world.policy))


@settings(max_examples=share(300), deadline=None)
@given(adversaries)
@pytest.mark.slow
def test_the_booking_calendar_stays_exact_under_cache_eviction(source):
    """Tiny cache limits force immediate eviction."""
    with patch.multiple(bookings, MAX_VERDICTS=8, MAX_CLAIMS=3, INITIAL_ARRAY_SIZE=1, EXTRA_CACHED_AMOUNTS=-40):
        world = source.pool()
        fleet = world.fleet()
        for _ in range(6):
            check_index_against_plan(source.targeted_request(), fleet, world)
            source.disturb(fleet)
