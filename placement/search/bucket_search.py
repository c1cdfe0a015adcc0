"""The best nodes of a tier, found through the buckets of the pool's index."""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from operator import itemgetter

from rmctl.placement.amounts import Figures
from rmctl.placement.context import PlanContext
from rmctl.placement.index.buckets import BucketIndex, ExclusionCheck
from rmctl.placement.planner import sort_key
from rmctl.placement.policy import TierPolicy
from rmctl.placement.result import Ranked
from rmctl.placement.search.ranked_classes import RankedClass, RankedClasses


class BucketSearch:
    """Ranks the nodes that are in buckets. Those that the exclusion check rejects are left out."""

    __slots__ = ("asked", "exclusion", "index")

    def __init__(self, index: BucketIndex, asked: Figures, exclusion: ExclusionCheck | None) -> None:
        self.index = index
        self.asked = asked
        self.exclusion = exclusion

    def best(self, classes: RankedClasses, context: PlanContext, *, compliant: bool) -> Iterator[Ranked]:
        """The best node that fits, if there is one."""
        asked, binpack = self.asked, context.tier.packing == "binpack"
        best: tuple[RankedClass, int, str] | None = None
        key: tuple[int, ...] = ()
        """The key of the best node, computed when a class with another fixed part has to be compared."""
        for ranked_class in classes.classes:
            alike = best is not None and ranked_class.fixed is best[0].fixed
            if best is not None and not alike:
                key = key or classes.key(best[0], best[1])
                if ranked_class.bound < key:
                    break
            buckets = self.index.classes.get(ranked_class.group)
            if buckets is None or (compliant and ranked_class.violated):
                continue
            at_least = best[1] if best is not None and alike else 0
            found = buckets.first(asked, self.exclusion, binpack=binpack, blend=classes.blend, at_least=at_least)
            if found is None:
                continue
            if best is None:
                best = (ranked_class, *found)
            elif alike:
                if found[0] > best[1] or found[1] < best[2]:
                    best, key = (ranked_class, *found), ()
            else:
                rival = classes.key(ranked_class, found[0])
                if rival > key or (rival == key and found[1] < best[2]):
                    best, key = (ranked_class, *found), rival
        if best is not None:
            yield Ranked(best[2], context.tier.name, key or classes.key(best[0], best[1]), best[0].violated)

    def ranked(self, classes: RankedClasses, context: PlanContext, *, compliant: bool) -> Iterator[Ranked]:
        """All nodes that fit, the best first."""
        tier = context.tier
        rows = []
        for ranked_class in classes.classes:
            buckets = self.index.classes.get(ranked_class.group)
            if buckets is not None and not (compliant and ranked_class.violated):
                binpack = tier.packing == "binpack"
                found = buckets.ranked(self.asked, self.exclusion, binpack=binpack, blend=classes.blend)
                rows.append(_with_keys(found, tier, classes, ranked_class))
        return rows[0] if len(rows) == 1 else merge(*rows, key=sort_key)


def _with_keys(
    found: Iterator[tuple[int, str]], tier: TierPolicy, classes: RankedClasses, ranked_class: RankedClass
) -> Iterator[Ranked]:
    for measure, alike in groupby(found, itemgetter(0)):
        key = classes.key(ranked_class, measure)
        for _, name in alike:
            yield Ranked(name, tier.name, key, ranked_class.violated)
