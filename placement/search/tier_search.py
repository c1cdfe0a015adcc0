"""Finds a tier's feasible nodes using the pool index."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import chain, islice
from typing import TYPE_CHECKING

from rmctl.placement.amounts import SCALE
from rmctl.placement.context import PlanContext, context_of
from rmctl.placement.fleet import FleetView
from rmctl.placement.index.buckets import ExclusionCheck
from rmctl.placement.index.pool_index import PoolIndex
from rmctl.placement.planner import UNKNOWN_TIER, Seed, choose_node, find_nodes, rank_nodes, sort_key
from rmctl.placement.policy import LEXICOGRAPHIC, PoolPolicy, TierPolicy
from rmctl.placement.provisioning import NewMachine, NoMachine, machine_for
from rmctl.placement.request import Request
from rmctl.placement.result import Ranked
from rmctl.placement.search.bucket_search import BucketSearch
from rmctl.placement.search.ranked_classes import ranked_classes

if TYPE_CHECKING:
    from rmctl.placement.search.bookings import WindowQuery


class TierSearch:
    """Finds a tier's feasible nodes for `Cascade`, using the pool index.

    Most nodes are found through their buckets, but a few (see `_special_nodes`) are checked individually. If the
    request needs devices, nodes with timed device bookings are found through the index's `Calendar`.
    """

    def __init__(self, request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed) -> None:
        self.request = request
        self.fleet = fleet
        self.policy = policy
        self.seed = seed
        self.index = fleet.index(request.pool)
        self.context = context_of(request, fleet, UNKNOWN_TIER, policy.plugins)
        self.searched: dict[str, PlanContext] = {}
        """The tiers searched so far."""
        self._ranked: dict[tuple[str, frozenset[str]], list[Ranked]] = {}
        bucket_index = self.index.bucket_index(request)
        self.special = _special_nodes(request, fleet, self.index)
        with_siblings = fleet.nodes_of_any(request.members)
        if not _siblings_only_lower_the_rank(request, policy, self.context):
            self.special |= with_siblings
        self.crowded = with_siblings - self.special
        """The nodes that differ from their bucket only by having a sibling. They are ranked only when needed."""
        requested: tuple[int, ...] = request.asked
        self.booked: WindowQuery | None = None
        """None if no bookings are relevant to the request."""
        if request.want is not None:
            requested += request.want.units
            if bucket_index.calendar is not None:
                from rmctl.placement.search.bookings import WindowQuery  # noqa: PLC0415  numpy is slow to import

                self.special |= bucket_index.calendar.irregular
                self.booked = WindowQuery(bucket_index.calendar, request)
        ports = () if bucket_index.ports else request.asked_ports
        exclusion = _exclusion(request, fleet, self.index, self.special | self.crowded, ports, self.context)
        self.buckets = BucketSearch(bucket_index, requested, exclusion)

    def best(self, tier: TierPolicy, *, compliant: bool) -> Ranked | None:
        self.searched[tier.name] = context = self.context_for(tier)
        top_n = self.policy.ranking.top_n
        if top_n == 1:
            return next(self._fitting(context, compliant=compliant, only_best=True), None)
        feasible = list(islice(self._fitting(context, compliant=compliant), top_n))
        return choose_node(feasible, self.policy.ranking, self.seed) if feasible else None

    def machine(self, tier: TierPolicy) -> NewMachine | NoMachine:
        capped = self.policy.provisioning and tier.max_nodes is not None
        nodes = self.index.nodes_in(tier.name) if capped else 0
        return machine_for(self.request, self.context_for(tier), self.policy, nodes)

    def context_for(self, tier: TierPolicy) -> PlanContext:
        return self.searched.get(tier.name) or self.context._replace(tier=tier)

    def ranked(self, first: int) -> list[Ranked]:
        """Return the top N feasible nodes in the searched tiers, where N is `first`."""
        contexts = (self.searched[tier.name] for tier in self.policy.tiers if tier.name in self.searched)
        return list(islice((entry for context in contexts for entry in self._fitting(context, compliant=False)), first))

    def _fitting(self, context: PlanContext, *, compliant: bool, only_best: bool = False) -> Iterator[Ranked]:
        """Return a tier's feasible nodes, best first.

        Setting `only_best` is faster, but the caller may then use only the first node, since others may be missing.
        """
        individual = self.special if context.group is None else context.group
        special = [entry for entry in self._rank(individual, context) if not (compliant and entry.violated)]
        if context.group is not None:
            return iter(special)
        classes = ranked_classes(self.request, context, self.policy.ranking, self.index)
        search = self.buckets.best if only_best else self.buckets.ranked
        streams = [search(classes, context, compliant=compliant)]
        if special:
            streams.append(iter(special))
        if self.booked is not None:
            streams.append(self.booked.ranked(classes, self.buckets, context.tier, compliant=compliant))
        ranked = merge(*streams, key=sort_key) if len(streams) > 1 else streams[0]
        return self._with_crowded(ranked, context, compliant=compliant) if self.crowded else ranked

    def _with_crowded(self, ranked: Iterator[Ranked], context: PlanContext, *, compliant: bool) -> Iterator[Ranked]:
        """A node with a sibling loses to every node that has the full score for resilience."""
        full_score = SCALE * sum(weight for _, weight in self.policy.ranking.levels[0])
        others: Iterator[Ranked] = iter(())
        for entry in ranked:
            if entry.key[0] < full_score:
                others = chain((entry,), ranked)
                break
            yield entry
        crowded = [entry for entry in self._rank(self.crowded, context) if not (compliant and entry.violated)]
        yield from merge(others, crowded, key=sort_key)

    def _rank(self, names: frozenset[str], context: PlanContext) -> list[Ranked]:
        """Rank the tier's feasible nodes among these, by checking each of them."""
        key = context.tier.name, names
        if names and key not in self._ranked:
            nodes = find_nodes(names, self.fleet, self.request.pool, context.tier)
            self._ranked[key] = rank_nodes(self.request, nodes, context, self.policy.ranking, compliant=False)
        return self._ranked.get(key, [])


def _special_nodes(request: Request, fleet: FleetView, index: PoolIndex) -> frozenset[str]:
    """Return the nodes that must be checked individually, because their bucket does not determine the result."""
    time_dependent = index.timed if request.exclusive or request.lease else index.irregular
    ending = () if request.at_once else index.ending
    return request.forbid.nodes.union(fleet.nodes_of(request.owner), time_dependent, ending)


def _siblings_only_lower_the_rank(request: Request, policy: PoolPolicy, context: PlanContext) -> bool:
    """Return True if resilience is compared first, and a node with a sibling needs no check that its bucket lacks."""
    is_plain = request.want is None and context.plugins is None and not (request.excluded or request.separate)
    return is_plain and policy.ranking.levels[:1] == LEXICOGRAPHIC.levels[:1]


def _exclusion(
    request: Request,
    fleet: FleetView,
    index: PoolIndex,
    special: frozenset[str],
    ports: tuple[str, ...],
    context: PlanContext,
) -> ExclusionCheck | None:
    """Build the exclusion check for bucketed nodes, or return None if no node can be excluded."""
    skip = special.union(request.excluded, fleet.nodes_of_any(request.separate))
    if not (skip or ports or context.plugins is not None):
        return None
    return ExclusionCheck(request, skip, map(index.nodes_using, ports), index.members, context.plugins)
