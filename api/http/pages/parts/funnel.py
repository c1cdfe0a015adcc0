"""The placement funnel of a waiting job: how many nodes are left after each filter, and which ones fell out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.api.http.services import Explanation
from rmctl.placement.filters import FILTERS, Rejection
from rmctl.placement.result import count_reasons

MOST_REASONS = 3
ORDER = tuple(name for name, _ in FILTERS)
TITLES = {
    "pin": "The pinned node",
    "pool": "In the pool",
    "tier": "In a tier",
    "excluded": "Not excluded",
    "schedulable": "Open to new jobs",
    "reserved": "Not reserved",
    "labels": "With the labels",
    "fits": "With enough room",
    "ports": "With the ports free",
    "topology": "With the topology",
    "exclusive": "Not exclusive",
    "separate": "Apart from its peers",
    "together": "With its group",
    "zone": "In the zone",
    "pick": "With devices picked",
}


class Reason(NamedTuple):
    """`node` is the first of the nodes that were refused with this text."""

    text: str
    node: str
    number: int


class Stage(NamedTuple):
    """`others` fell out here for less common reasons."""

    title: str
    left: int
    reasons: tuple[Reason, ...] = ()
    others: int = 0


def funnel(explanation: Explanation | None) -> tuple[Stage, ...]:
    """The filters that refuse a node, in the order of the placer; plugins come last. Empty if none does."""
    if explanation is None or not explanation.rejections:
        return ()
    refused: dict[str, list[Rejection]] = {name: [] for name in ORDER}
    for rejection in explanation.rejections:
        refused.setdefault(rejection.filter, []).append(rejection)
    stages = [Stage(TITLES["pool"], len(explanation.nodes))]
    for name, rejections in refused.items():
        if rejections:
            stages.append(_stage(TITLES.get(name, f"Kept by {name}"), stages[-1].left, rejections))
    return tuple(stages)


def _stage(title: str, before: int, rejections: Sequence[Rejection]) -> Stage:
    common = list(count_reasons(rejections).items())[:MOST_REASONS]
    reasons = tuple(
        Reason(text, min(one.node for one in rejections if one.text == text), number) for text, number in common
    )
    return Stage(title, before - len(rejections), reasons, len(rejections) - sum(one.number for one in reasons))
