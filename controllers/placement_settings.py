"""The placement settings of this server: its plugins, and the defaults for every pool."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from rmctl.placement import PoolPolicy, Ranking, ranking_from
from rmctl.placement.plugins.interface import Plugin
from rmctl.placement.policy import ALIASES, CRITERION_NAMES, reweighted, with_scorers
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import CustomRanking, PoolSpec


@dataclass(frozen=True)
class Scheduling:
    """`weights` are by the id of a criterion or of a plugin's scorer; `top_n` is for pools without their own."""

    plugins: tuple[Plugin, ...] = ()
    weights: Mapping[str, float] = field(default_factory=dict)
    top_n: int | None = None
    max_attempts: int = 3
    placer: str = "inline"
    max_batch: int = 64
    clouds: frozenset[str] = frozenset()
    """The kinds of tiers whose machines this server can start."""
    agents: str = ""
    """The address to which the agents of new machines connect."""
    keep_lost_seconds: float = 3600.0
    """How long the machine of a lost node is kept: it may come back."""
    spare_seconds: float = 60.0
    """How often a spare pool is reconciled if nothing wakes it."""
    regions: Mapping[str, str] = field(default_factory=dict)
    """By kind of tier, the region of machines whose tier names none."""
    catalogs: frozenset[str] = frozenset()
    """The kinds of tiers whose catalogs this server refreshes."""

    def of(self, policy: PoolPolicy, pool: PoolSpec) -> PoolPolicy:
        """Add the ranking and the plugins of this server to the policy of a pool."""
        return replace(policy, ranking=self._ranking(pool), plugins=self.plugins)

    def to_document(self) -> Document:
        """The settings that affect a decision, for its replay. Empty if none is set. Plugins are listed by id."""
        plugins = {plugin.id: _plain(plugin) for plugin in self.plugins}
        given = {"plugins": plugins, "weights": dict(self.weights), "topN": self.top_n}
        return {name: value for name, value in given.items() if value}

    @property
    def criteria(self) -> tuple[str, ...]:
        """The names that are valid in the levels of a ranking."""
        return (*CRITERION_NAMES, *ALIASES, *(scorer.id for plugin in self.plugins for scorer in plugin.scorers))

    def strangers(self, pool: PoolSpec) -> tuple[str, ...]:
        """Criteria in the pool's ranking that no plugin provides; they are ignored."""
        levels = () if isinstance(pool.ranking, str) else pool.ranking.levels
        known = self.criteria
        return tuple(dict.fromkeys(name for level in levels for name in level if name not in known))

    def _ranking(self, pool: PoolSpec) -> Ranking:
        plain = pool.ranking if isinstance(pool.ranking, str) else self._levels(pool, pool.ranking)
        scorers = [(scorer.id, scorer.weight) for plugin in self.plugins for scorer in plugin.scorers]
        ranking = with_scorers(ranking_from(plain, [name for name, _ in scorers]), scorers)
        if self.top_n is not None and plain == "weighted":
            ranking = ranking._replace(top_n=self.top_n)
        return reweighted(ranking, self.weights) if self.weights else ranking

    def _levels(self, pool: PoolSpec, ranking: CustomRanking) -> Document | str:
        """The levels without unknown criteria; the default ranking if none is left."""
        strange = self.strangers(pool)
        if not strange:
            return ranking.model_dump(by_alias=True)
        levels = [
            {name: weight for name, weight in level.items() if name not in strange}
            if isinstance(level, Mapping)
            else [name for name in level if name not in strange]
            for level in ranking.levels
        ]
        kept = [level for level in levels if level]
        return {"levels": kept, "topN": ranking.top_n} if kept else "lexicographic"


def changes(then: Document, now: Document) -> str:
    """Describes how the settings changed since a decision was made; empty if they are equal."""
    before, after = then.get("plugins", {}), now.get("plugins", {})
    texts = [f"plugin {name} was removed" for name in before if name not in after]
    texts += [f"plugin {name} was added" for name in after if name not in before]
    texts += [f"plugin {name} has changed" for name in before if name in after and before[name] != after[name]]
    texts += ["placement.weights has changed"] * (then.get("weights") != now.get("weights"))
    texts += ["placement.topN has changed"] * (then.get("topN") != now.get("topN"))
    return ", ".join(texts)


def _plain(plugin: Plugin) -> Document:
    return {
        "filters": list(plugin.filters),
        "scorers": {scorer.id: scorer.weight for scorer in plugin.scorers},
        "pickers": sorted(plugin.pickers),
        "admit": plugin.admit is not None,
    }


PLAIN = Scheduling()
