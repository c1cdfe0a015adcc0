"""The search for the nodes of a tier that fit, through the pool's index."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from typing import TYPE_CHECKING

from rmctl.placement.context import PlanContext, context_of
from rmctl.placement.fleet import FleetView
from rmctl.placement.index.buckets import ExclusionCheck
from rmctl.placement.index.pool_index import PoolIndex
from rmctl.placement.planner import STRAY, Seed, choose_node, find_nodes, rank_nodes, sort_key
from rmctl.placement.policy import PoolPolicy, TierPolicy
from rmctl.placement.provisioning import NewMachine, machine_for
from rmctl.placement.request import Request
from rmctl.placement.result import Ranked
from rmctl.placement.search.bucket_search import BucketSearch
from rmctl.placement.search.ranked_classes import ranked_classes

if TYPE_CHECKING:
    from rmctl.placement.search.bookings import WindowQuery


class TierSearch:
    """Finds the nodes of a tier for the cascade.

    Most nodes are found through their buckets. Nodes that are special to the request are checked one by one, and for
    a request with devices, nodes with bookings are found through the calendar.
    """

    def __init__(self, request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed) -> None:
        self.request = request
        self.fleet = fleet
        self.policy = policy
        self.seed = seed
        self.index = fleet.index(request.pool)
        self.context = context_of(request, fleet, STRAY, policy.plugins)
        self.searched: dict[str, PlanContext] = {}
        """The tiers that were searched for a node."""
        self._ranked: dict[str, list[Ranked]] = {}
        bucket_index = self.index.bucket_index(request)
        self.special = _special_nodes(request, fleet, self.index)
        asked: tuple[int, ...] = request.asked
        self.booked: WindowQuery | None = None
        """None without bookings that matter to the request."""
        if request.want is not None:
            asked += request.want.units
            if bucket_index.calendar is not None:
                from rmctl.placement.search.bookings import WindowQuery  # noqa: PLC0415  numpy loads slowly

                self.special |= bucket_index.calendar.odd
                self.booked = WindowQuery(bucket_index.calendar, request)
        ports = () if bucket_index.ports else request.asked_ports
        exclusion = _exclusion(request, fleet, self.index, self.special, ports, self.context)
        self.buckets = BucketSearch(bucket_index, asked, exclusion)

    def best(self, tier: TierPolicy, *, compliant: bool) -> Ranked | None:
        self.searched[tier.name] = context = self.context_for(tier)
        top_n = self.policy.ranking.top_n
        if top_n == 1:
            return next(self._fitting(context, compliant=compliant, only_best=True), None)
        kept = list(islice(self._fitting(context, compliant=compliant), top_n))
        return choose_node(kept, self.policy.ranking, self.seed) if kept else None

    def machine(self, tier: TierPolicy) -> NewMachine | str:
        capped = self.policy.provisioning and tier.max_nodes is not None
        nodes = self.index.nodes_in(tier.name) if capped else 0
        return machine_for(self.request, self.context_for(tier), self.policy, nodes)

    def context_for(self, tier: TierPolicy) -> PlanContext:
        return self.searched.get(tier.name) or self.context._replace(tier=tier)

    def ranked(self, first: int) -> list[Ranked]:
        """The first of the nodes that fit, in the tiers that were searched."""
        contexts = (self.searched[tier.name] for tier in self.policy.tiers if tier.name in self.searched)
        return list(islice((entry for context in contexts for entry in self._fitting(context, compliant=False)), first))

    def _fitting(self, context: PlanContext, *, compliant: bool, only_best: bool = False) -> Iterator[Ranked]:
        """The nodes of a tier that fit, the best first. With `only_best` the others may be missing."""
        kept = [one for one in self._rank_special(context) if not (compliant and one.violated)]
        if context.group is not None:
            return iter(kept)
        classes = ranked_classes(self.request, context, self.policy.ranking, self.index)
        search = self.buckets.best if only_best else self.buckets.ranked
        found = [search(classes, context, compliant=compliant)]
        if kept:
            found.append(iter(kept))
        if self.booked is not None:
            found.append(self.booked.ranked(classes, self.buckets, context.tier, compliant=compliant))
        return merge(*found, key=sort_key) if len(found) > 1 else found[0]

    def _rank_special(self, context: PlanContext) -> list[Ranked]:
        """The nodes of a tier that are checked one by one, and fit."""
        names, tier = self.special if context.group is None else context.group, context.tier
        if names and tier.name not in self._ranked:
            nodes = find_nodes(names, self.fleet, self.request.pool, tier)
            self._ranked[tier.name] = rank_nodes(self.request, nodes, context, self.policy.ranking, compliant=False)
        return self._ranked.get(tier.name, [])


def _special_nodes(request: Request, fleet: FleetView, index: PoolIndex) -> frozenset[str]:
    """Nodes on which this request is treated differently from others of its kind."""
    changing = index.timed if request.exclusive or request.lease else index.odd
    with_members = (name for owner in request.members for name in fleet.nodes_of(owner))
    return request.forbid.nodes.union(fleet.nodes_of(request.owner), changing, with_members)


def _exclusion(
    request: Request,
    fleet: FleetView,
    index: PoolIndex,
    special: frozenset[str],
    ports: tuple[str, ...],
    context: PlanContext,
) -> ExclusionCheck | None:
    """The check for nodes in buckets that must not be used; None if all of them may be."""
    strangers = (name for owner in request.separate for name in fleet.nodes_of(owner))
    skip = special.union(request.excluded, strangers)
    if not (skip or ports or context.plugins is not None):
        return None
    return ExclusionCheck(request, skip, ports, index.holding, index.members, context.plugins)
