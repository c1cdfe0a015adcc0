"""The placement policy of a pool: its tiers in order, and the levels of its ranking."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from hashlib import blake2b
from typing import Literal, NamedTuple

from rmctl.placement.amounts import Amounts
from rmctl.placement.devices.topology import NodeDevices
from rmctl.placement.errors import InvalidRequest
from rmctl.placement.plugins.interface import Plugin

Packing = Literal["binpack", "spread"]
CRITERION_NAMES = (
    "resilience",
    "booted",
    "avoid_spare",
    "warmth",
    "reservation",
    "prefer_spare",
    "packing",
    "same_zone",
    "spread",
    "topology",
)
DEFAULT_TOP_N = 5
ALIASES = {"binpack": "packing"}
Level = tuple[tuple[str, int], ...]
"""Criteria with their weights in thousandths."""


@dataclass(frozen=True, slots=True)
class Shape:
    """A machine type that a tier can start."""

    instance_type: str
    capacity: Amounts
    labels: Mapping[str, str] = field(default_factory=dict)
    """The labels of such a machine, with those for capabilities (see `capability_labels`)."""
    images: frozenset[str] = frozenset()
    gpu_only: bool = False
    """Whether it is launched only for requests with GPUs."""
    board: NodeDevices | None = None
    """The devices of such a machine. Their links are unknown."""
    closed: str = ""
    """Why no machine of this type can be started now, whatever the job needs."""
    budget: float | None = None
    """If its price closes it: how much the pool must be allowed to spend per hour for one more."""
    price: float | None = None
    """Per hour."""
    zones: tuple[str, ...] | None = None
    """The zones in which it can be launched now, if these are fewer than the tier's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TierPolicy:
    """A part of a pool with machines of one kind. `max_nodes` includes machines that are still starting."""

    name: str
    kind: str = "local-servers"
    packing: Packing = "binpack"
    elastic: bool = False
    shapes: tuple[Shape, ...] = ()
    zones: tuple[str, ...] = ()
    max_nodes: int | None = None
    by_price: bool = False
    """Whether `shapes` is sorted by price. If so, a substitute for a closed shape competes with later tiers."""
    closed: str = ""
    """Why no machine of this tier can be started now, whatever the job needs."""


class Ranking(NamedTuple):
    """The levels, the most important first. With `top_n`, one of several almost equal nodes is drawn."""

    levels: tuple[Level, ...]
    top_n: int = 1

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the levels, as a trace prints them."""
        return _names(self.levels)

    @property
    def by_tenant(self) -> bool:
        """Whether the rank of a node depends on the tenants of its claims."""
        return any(criterion == "spread" for level in self.levels for criterion, _ in level)


LEXICOGRAPHIC = Ranking(tuple(((name, 1000),) for name in CRITERION_NAMES[:8]))


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolPolicy:
    """The tiers in the order in which they are tried. `provisioning`: whether the server can start machines."""

    tiers: tuple[TierPolicy, ...]
    ranking: Ranking = LEXICOGRAPHIC
    archived: bool = False
    provisioning: bool = False
    plugins: tuple[Plugin, ...] = ()

    def with_budget(self, budget: float) -> PoolPolicy:
        """The policy of a pool that may spend this much per hour."""
        return replace(self, tiers=tuple(_with_budget(tier, budget) for tier in self.tiers))

    @property
    def budgets(self) -> tuple[float, ...]:
        """The budgets with which the pool could buy types that it cannot afford now, the smallest first."""
        return tuple(sorted({one.budget for tier in self.tiers for one in tier.shapes if one.budget is not None}))

    def __post_init__(self) -> None:
        names = [tier.name for tier in self.tiers]
        for name in names:
            if names.count(name) > 1:
                raise InvalidRequest("tiers", f'"{name}" is named twice')


def _with_budget(tier: TierPolicy, budget: float) -> TierPolicy:
    opened = (
        replace(one, closed="", budget=None) if one.budget is not None and one.budget <= budget else one
        for one in tier.shapes
    )
    return replace(tier, shapes=tuple(opened))


@lru_cache(maxsize=256)
def _names(levels: tuple[Level, ...]) -> tuple[str, ...]:
    return tuple("+".join(criterion for criterion, _ in level) for level in levels)


WEIGHTED = Ranking(((("packing", 1000), ("topology", 1000), ("spread", 250)),), DEFAULT_TOP_N)
PRESETS = {"lexicographic": LEXICOGRAPHIC, "weighted": WEIGHTED}


def ranking_from(plain: object, scorers: Iterable[str] = ()) -> Ranking:
    """A pool's `ranking`: a preset's name, or {levels: [[id] or {id: weight}], topN}. Raises InvalidRequest.

    `scorers` are the ids of plugins that a level may name too.
    """
    known = (*CRITERION_NAMES, *scorers)
    if isinstance(plain, str):
        if plain not in PRESETS:
            raise InvalidRequest("ranking", f'"{plain}" is not one of {", ".join(PRESETS)}')
        return PRESETS[plain]
    if not isinstance(plain, Mapping) or not set(plain) <= {"levels", "topN"}:
        raise InvalidRequest("ranking", "must be the name of a ranking or {levels, topN}")
    levels, top_n = plain.get("levels"), plain.get("topN", 1)
    if not isinstance(levels, list | tuple) or not levels:
        raise InvalidRequest("ranking.levels", "a list with at least one level is required")
    if type(top_n) is not int or top_n < 1:
        raise InvalidRequest("ranking.topN", "must be a whole number of at least 1")
    return Ranking(tuple(_level(f"ranking.levels[{at}]", level, known) for at, level in enumerate(levels)), top_n)


def with_scorers(ranking: Ranking, scorers: Iterable[tuple[str, float]]) -> Ranking:
    """Add the scorers of plugins to the last level, unless a level names them."""
    named = {name for level in ranking.levels for name, _ in level}
    more = tuple((name, round(weight * 1000)) for name, weight in scorers if name not in named)
    return ranking._replace(levels=(*ranking.levels[:-1], ranking.levels[-1] + more)) if more else ranking


def reweighted(ranking: Ranking, weights: Mapping[str, float]) -> Ranking:
    """Replace weights by id. A weight of 0 removes the criterion, unless it is the only one in its level."""
    given = {ALIASES.get(name, name): round(weight * 1000) for name, weight in weights.items()}
    levels = []
    for level in ranking.levels:
        new = tuple((name, given.get(name, weight)) for name, weight in level)
        levels.append(tuple((name, weight) for name, weight in new if weight) or level)
    return ranking._replace(levels=tuple(levels))


def draw(seed: int | str | None, among: int) -> int:
    """A random index below `among`, always the same for one seed. 0 without a seed."""
    if seed is None or among <= 1:
        return 0
    number = int.from_bytes(blake2b(str(seed).encode(), digest_size=8).digest(), "big")
    return number * among >> 64


def _level(where: str, plain: object, known: tuple[str, ...]) -> Level:
    weights = (
        plain if isinstance(plain, Mapping) else dict.fromkeys(plain, 1) if isinstance(plain, list | tuple) else {}
    )
    if not weights:
        raise InvalidRequest(where, "needs at least one criterion")
    level = []
    for name, weight in weights.items():
        criterion = ALIASES.get(name, name)
        if criterion not in known:
            raise InvalidRequest(where, f'"{name}" is not one of {", ".join(known)}')
        if isinstance(weight, bool) or not isinstance(weight, int | float) or not 0.001 <= weight <= 1_000_000:
            raise InvalidRequest(where, f'the weight of "{name}" must be at least 0.001')
        level.append((criterion, round(weight * 1000)))
    return tuple(level)
