"""Dropping a claim incrementally gives the same totals as counting the remaining claims."""

from __future__ import annotations

from dataclasses import fields
from itertools import combinations

from rmctl.placement.node import Amounts, Claim, NodeView, without_claim

PLAIN = Claim("plain", "n", "array", Amounts(100, 1, 64))
CLAIMS = (
    PLAIN,
    PLAIN._replace(allocation="sibling"),
    PLAIN._replace(allocation="other", owner="job"),
    PLAIN._replace(allocation="estimated", end=60.0, estimated=True),
    PLAIN._replace(allocation="timed", start=10.0, end=20.0),
    PLAIN._replace(allocation="port", ports=("tcp/80",)),
    PLAIN._replace(allocation="exclusive", exclusive=True),
    PLAIN._replace(allocation="service", service=True),
)


def values_of(node: NodeView) -> dict[str, object]:
    return {field.name: getattr(node, field.name) for field in fields(node)}


def test_dropping_a_claim_matches_a_recount() -> None:
    empty = NodeView(name="n", pool="p", capacity=Amounts(8000, 8, 4096))
    for claims in (claims for size in (1, 2, 3) for claims in combinations(CLAIMS, size)):
        node = empty.with_claims({claim.allocation: claim for claim in claims})
        for dropped in claims:
            recounted = empty.with_claims({claim.allocation: claim for claim in claims if claim != dropped})
            assert values_of(without_claim(node, dropped)) == values_of(recounted)
