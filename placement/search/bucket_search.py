"""Finds a tier's best nodes using the buckets of the pool index."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter

from rmctl.placement.amounts import ResourceVector
from rmctl.placement.context import PlanContext
from rmctl.placement.index.buckets import BucketIndex, ExclusionCheck
from rmctl.placement.planner import sort_key
from rmctl.placement.policy import TierPolicy
from rmctl.placement.result import Ranked
from rmctl.placement.search.ranked_classes import RankedClass, RankedClasses


class BucketSearch:
    """Ranks the nodes in buckets, omitting those that fail the exclusion check."""

    __slots__ = ("exclusion", "index", "requested")

    def __init__(self, index: BucketIndex, asked: ResourceVector, exclusion: ExclusionCheck | None) -> None:
        self.index = index
        self.requested = asked
        self.exclusion = exclusion

    def best(self, classes: RankedClasses, context: PlanContext, *, compliant: bool) -> Iterator[Ranked]:
        """Yield the best node that fits, if any."""
        requested, binpack = self.requested, context.tier.packing == "binpack"
        best: tuple[RankedClass, int, str] | None = None
        key: tuple[int, ...] = ()
        """The best node's full ranking key. It is computed only when nodes with different fixed scores are compared."""
        for ranked_class in classes.classes:
            same_fixed_part = best is not None and ranked_class.fixed is best[0].fixed
            if best is not None and not same_fixed_part:
                key = key or classes.key(best[0], best[1])
                if ranked_class.bound < key:
                    break
            buckets = self.index.classes.get(ranked_class.group)
            if buckets is None or (compliant and ranked_class.violated):
                continue
            at_least = best[1] if best is not None and same_fixed_part else 0
            candidate = buckets.first(
                requested, self.exclusion, binpack=binpack, blend=classes.blend, at_least=at_least
            )
            if candidate is None:
                continue
            if best is None:
                best = (ranked_class, *candidate)
            elif same_fixed_part:
                if candidate[0] > best[1] or candidate[1] < best[2]:
                    best, key = (ranked_class, *candidate), ()
            else:
                candidate_key = classes.key(ranked_class, candidate[0])
                if candidate_key > key or (candidate_key == key and candidate[1] < best[2]):
                    best, key = (ranked_class, *candidate), candidate_key
        if best is not None:
            yield Ranked(best[2], context.tier.name, key or classes.key(best[0], best[1]), best[0].violated)

    def ranked(self, classes: RankedClasses, context: PlanContext, *, compliant: bool) -> Iterator[Ranked]:
        """Return all nodes that fit, best first."""
        tier = context.tier
        rows = []
        for ranked_class in classes.classes:
            buckets = self.index.classes.get(ranked_class.group)
            if buckets is not None and not (compliant and ranked_class.violated):
                binpack = tier.packing == "binpack"
                entries = buckets.ranked(self.requested, self.exclusion, binpack=binpack, blend=classes.blend)
                rows.append(_with_keys(entries, tier, classes, ranked_class))
        return rows[0] if len(rows) == 1 else merge(*rows, key=sort_key)


def _with_keys(
    entries: Iterator[tuple[int, str]], tier: TierPolicy, classes: RankedClasses, ranked_class: RankedClass
) -> Iterator[Ranked]:
    for measure, ties in groupby(entries, itemgetter(0)):
        key = classes.key(ranked_class, measure)
        for _, name in ties:
            yield Ranked(name, tier.name, key, ranked_class.violated)
