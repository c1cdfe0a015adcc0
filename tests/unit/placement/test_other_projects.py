"""Explanations never name a claim of another project, on the indexed path or the full one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.placement import plan
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import sentence, trace, tree
from rmctl.placement.search.search import place
from tests.support.placement_worlds import ONE_TIER, a_claim, a_fleet, a_node, a_request


@pytest.mark.parametrize("fields", [{"exclusive": True}, {"ask": 4}, {"ask": 4, "reservation": "uid"}])
def test_only_its_own_project_learns_the_name_of_a_claim(fields):
    fleet = a_fleet(a_node("a"), claims=[a_claim("a", "vault/primary/db", **fields)])
    own = a_request()

    def explained(request) -> list[str]:
        suggestions = [f"{one.text} {one.command}" for one in would_fit(request, fleet, ONE_TIER)]
        answers = [sentence(search(request, fleet, ONE_TIER)) for search in (plan, place)]
        return [*answers, tree(trace(request, fleet, ONE_TIER)), *suggestions]

    assert "vault" in " ".join(explained(own))
    foreign = " ".join(explained(replace(own, owner="shop/ch.primary.encode")))
    assert ("vault" in foreign, "in another project" in foreign) == (False, True)
