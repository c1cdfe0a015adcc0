"""Explanations never name another project's claim, whether they come from the index or a full scan."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.placement import plan
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import describe_plan, format_trace
from rmctl.placement.search.search import place
from tests.support.placement_worlds import ONE_TIER, a_claim, a_fleet, a_node, a_request
from tests.support.traces import trace


@pytest.mark.parametrize("fields", [{"exclusive": True}, {"ask": 4}, {"ask": 4, "reservation": "uid"}])
def test_a_claim_name_is_visible_only_within_its_project(fields):
    fleet = a_fleet(a_node("a"), claims=[a_claim("a", "vault/primary/db", **fields)])
    own = a_request()

    def explained(request) -> list[str]:
        suggestions = [f"{suggestion.text} {suggestion.command}" for suggestion in would_fit(request, fleet, ONE_TIER)]
        sentences = [describe_plan(search(request, fleet, ONE_TIER)) for search in (plan, place)]
        return [*sentences, format_trace(trace(request, fleet, ONE_TIER)), *suggestions]

    assert "vault" in " ".join(explained(own))
    foreign = " ".join(explained(replace(own, owner="shop/ch.primary.encode")))
    assert ("vault" in foreign, "in another project" in foreign) == (False, True)
