"""Placement results, and the plan that explains them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from rmctl.placement.claims import Granted, ReservationShare
from rmctl.placement.filters import FILTERS, Rejection
from rmctl.placement.policy import Shape
from rmctl.placement.reason_codes import PLUGIN, coded

NO_CAPACITY, NOT_ADMITTED = "noCapacityInAnyPool", "notAdmitted"
ARCHIVED = "the pool is archived"
NO_NODES = "the pool has no nodes"
MAX_REASONS = 20
"""Maximum number of rejection reasons in a stored record."""
BUILT_IN_FILTERS = frozenset((*dict(FILTERS), "pick"))


class Placed(NamedTuple):
    """A decision to use an existing node. `violated` lists the resilience flags that could not be satisfied."""

    node: str
    tier: str
    violated: tuple[str, ...] = ()
    devices: tuple[Granted, ...] = ()
    inside: ReservationShare | None = None
    """The reservation that the placement belongs to, if any."""
    borrowed_until: float | None = None
    """When a reservation needs the capacity."""

    @property
    def reservation(self) -> str | None:
        """The uid of that reservation."""
        return None if self.inside is None else self.inside.reservation


class Provision(NamedTuple):
    """Launch an instance of this shape in this tier, in one of `zones`. If `zones` is empty, the tier chooses."""

    tier: str
    shape: Shape
    zones: tuple[str, ...] = ()
    violated: tuple[str, ...] = ()


class Unschedulable(NamedTuple):
    """The request does not currently fit anywhere. `reason` is human-readable."""

    reason: str
    code: str = NO_CAPACITY


Outcome = Placed | Provision | Unschedulable


class Ranked(NamedTuple):
    """A node that passed every filter. `key` has one sum per ranking level, and greater is better."""

    node: str
    tier: str
    key: tuple[int, ...]
    violated: tuple[str, ...] = ()


class TierOutcome(NamedTuple):
    """The result for one tier. `no_machine` is the reason it cannot launch an instance, or empty if it can."""

    tier: str
    nodes: int
    feasible: int
    no_machine: str
    looked_at: bool = True


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of planning one request. Deterministic for the same inputs and seed."""

    outcome: Outcome
    nodes: int
    """The number of nodes in the pool."""
    ranked: tuple[Ranked, ...] = ()
    """The nodes that passed every filter, in tier order, and best first within each tier."""
    rejections: tuple[Rejection, ...] = ()
    """The rejected nodes, sorted by name, each with the first filter that rejected it."""
    refused: Mapping[str, int] = field(default_factory=dict)
    """The number of rejected nodes per reason, most common first."""
    tiers: tuple[TierOutcome, ...] = ()
    levels: tuple[str, ...] = ()
    spared: str = ""
    """The GPU node or instance type that the job would have got, had it not been left to jobs that need GPUs."""

    @property
    def placed(self) -> bool:
        return isinstance(self.outcome, Placed)


def count_reasons(rejections: Iterable[Rejection]) -> dict[str, int]:
    """Count rejected nodes per reason, sorted by descending count and then by text."""
    return sort_counts(Counter(map(reason_of, rejections)))


def reason_of(rejection: Rejection) -> str:
    """Return the rejection's text, with its code."""
    return coded(rejection.text, rejection.filter if rejection.filter in BUILT_IN_FILTERS else PLUGIN)


def sort_counts(groups: Mapping[str, int]) -> dict[str, int]:
    return dict(sorted(groups.items(), key=lambda group: (-group[1], group[0])))


def after_lost_races(attempts: int, reason: str) -> str:
    """Return the message for a request whose chosen capacity was taken by a concurrent placement on every attempt."""
    return f"Unschedulable after {attempts} conflicting attempts: {reason}"
