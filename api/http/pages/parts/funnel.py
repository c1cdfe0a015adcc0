"""The placement funnel for a pending job: how many nodes pass each filter, and why the others were rejected."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.api.http.services import Explanation
from rmctl.placement.filters import FILTERS, Rejection
from rmctl.placement.result import count_reasons

MAX_REASONS = 3
ORDER = tuple(name for name, _ in FILTERS)
TITLES = {
    "pin": "Pinned node",
    "pool": "In the pool",
    "tier": "In a tier",
    "excluded": "Not excluded",
    "schedulable": "Schedulable",
    "reserved": "Not reserved",
    "labels": "Labels match",
    "fits": "Enough capacity",
    "ports": "Ports available",
    "topology": "Topology matches",
    "exclusive": "Not exclusive",
    "separate": "Separate from its peers",
    "together": "Colocated with its group",
    "zone": "In the zone",
    "pick": "Devices available",
}


class Reason(NamedTuple):
    """A rejection reason. `node` is the first node, by name, that was rejected for it."""

    text: str
    node: str
    number: int


class Stage(NamedTuple):
    """One filter's result. `others` counts the nodes that it rejected for less common reasons."""

    title: str
    left: int
    reasons: tuple[Reason, ...] = ()
    others: int = 0


def funnel(explanation: Explanation | None) -> tuple[Stage, ...]:
    """Return a stage for each filter that rejected a node, in the order that they run, with plugins last.

    The result is empty if no node was rejected.
    """
    if explanation is None or not explanation.rejections:
        return ()
    by_filter: dict[str, list[Rejection]] = {name: [] for name in ORDER}
    for rejection in explanation.rejections:
        by_filter.setdefault(rejection.filter, []).append(rejection)
    stages = [Stage(TITLES["pool"], len(explanation.nodes))]
    for name, rejections in by_filter.items():
        if rejections:
            stages.append(_stage(TITLES.get(name, f"Accepted by {name}"), stages[-1].left, rejections))
    return tuple(stages)


def _stage(title: str, before: int, rejections: Sequence[Rejection]) -> Stage:
    common = list(count_reasons(rejections).items())[:MAX_REASONS]
    reasons = tuple(
        Reason(text, min(rejection.node for rejection in rejections if rejection.text == text), number)
        for text, number in common
    )
    return Stage(title, before - len(rejections), reasons, len(rejections) - sum(reason.number for reason in reasons))
