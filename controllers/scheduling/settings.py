"""The server's placement settings: plugins, and defaults for all pools."""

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
    """`weights` is keyed by criterion or scorer id. `top_n` is the default for pools that do not set it."""

    plugins: tuple[Plugin, ...] = ()
    weights: Mapping[str, float] = field(default_factory=dict)
    top_n: int | None = None
    max_attempts: int = 3
    placer: str = "inline"
    max_batch: int = 64
    clouds: frozenset[str] = frozenset()
    """The tier kinds for which this server can launch instances."""
    agents: str = ""
    """The address that agents on new instances connect to."""
    keep_lost_seconds: float = 3600.0
    """How long a lost node's instance is retained in case it comes back."""
    spare_seconds: float = 60.0
    """The resync interval for spare pools."""
    regions: Mapping[str, str] = field(default_factory=dict)
    """The default region for tiers that do not specify one, keyed by tier kind."""
    catalogs: frozenset[str] = frozenset()
    """The tier kinds whose catalogs this server refreshes."""

    def of(self, policy: PoolPolicy, pool: PoolSpec) -> PoolPolicy:
        """Add the ranking and the server's plugins to a pool's policy."""
        return replace(policy, ranking=self._ranking(pool), plugins=self.plugins)

    def to_document(self) -> Document:
        """Return the settings that affect placement, for replays. Unset values are omitted; plugins are keyed by id."""
        plugins = {plugin.id: _plugin_document(plugin) for plugin in self.plugins}
        settings = {"plugins": plugins, "weights": dict(self.weights), "topN": self.top_n}
        return {name: value for name, value in settings.items() if value}

    @property
    def criteria(self) -> tuple[str, ...]:
        """The criterion names that may appear in ranking levels."""
        return (*CRITERION_NAMES, *ALIASES, *(scorer.id for plugin in self.plugins for scorer in plugin.scorers))

    def unknown_criteria(self, pool: PoolSpec) -> tuple[str, ...]:
        """Return the criteria in the pool's ranking that no plugin provides. These are ignored."""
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
        """Return the levels without unknown criteria, or the default ranking if no level remains."""
        unknown = self.unknown_criteria(pool)
        if not unknown:
            return ranking.model_dump(by_alias=True)
        levels = [
            {name: weight for name, weight in level.items() if name not in unknown}
            if isinstance(level, Mapping)
            else [name for name in level if name not in unknown]
            for level in ranking.levels
        ]
        remaining = [level for level in levels if level]
        return {"levels": remaining, "topN": ranking.top_n} if remaining else "lexicographic"


def changes(recorded: Document, current: Document) -> str:
    """Describe how the settings have changed since a decision was made. Returns an empty string if they have not."""
    before, after = recorded.get("plugins", {}), current.get("plugins", {})
    differences = [f"plugin {name} was removed" for name in before if name not in after]
    differences += [f"plugin {name} was added" for name in after if name not in before]
    differences += [f"plugin {name} has changed" for name in before if name in after and before[name] != after[name]]
    if recorded.get("weights") != current.get("weights"):
        differences.append("placement.weights has changed")
    if recorded.get("topN") != current.get("topN"):
        differences.append("placement.topN has changed")
    return ", ".join(differences)


def _plugin_document(plugin: Plugin) -> Document:
    return {
        "filters": list(plugin.filters),
        "scorers": {scorer.id: scorer.weight for scorer in plugin.scorers},
        "pickers": sorted(plugin.pickers),
        "admit": plugin.admit is not None,
    }


DEFAULT_SCHEDULING = Scheduling()
