"""Ranks the nodes with timed bookings for a request's window, and counts why the others are rejected."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from rmctl.placement.amounts import ResourceVector
from rmctl.placement.index.bookings import BucketRef, Calendar, IntArray
from rmctl.placement.index.buckets import BucketOrder, ExclusionCheck
from rmctl.placement.index.classes import NodeClass
from rmctl.placement.policy import TierPolicy
from rmctl.placement.request import Request
from rmctl.placement.result import Ranked
from rmctl.placement.search.bucket_search import BucketSearch
from rmctl.placement.search.ranked_classes import RankedClass, RankedClasses
from rmctl.placement.search.rejection_counts import BucketReasons

MAX_CACHE_ENTRIES = 64
MAX_GROUPS_BEFORE_SORT = 8
"""How many groups of tied nodes to find by repeatedly taking the maximum, before sorting all the remaining nodes."""
NO_ENTRY = -1

Cached = TypeVar("Cached")


class BucketKeys:
    """The ranking keys of a calendar's buckets, as a table with one row per ranking level and one column per bucket.

    NO_ENTRY in the first row marks a bucket where the request does not fit.
    """

    def __init__(self, ranked_classes: RankedClasses, asked: ResourceVector, *, binpack: bool, compliant: bool) -> None:
        self.ranked_classes = ranked_classes
        self.by_class: dict[NodeClass, RankedClass] = {
            entry.group: entry for entry in ranked_classes.classes if not (compliant and entry.violated)
        }
        self._order = BucketOrder(asked, binpack=binpack, blend=ranked_classes.blend)
        self._known = 0
        self._levels: IntArray = np.zeros((len(ranked_classes.packing), 64), np.int64)
        self._differing_levels: set[int] = {0}
        self._first: tuple[int, ...] | None = None

    def levels(self, buckets: list[BucketRef]) -> list[IntArray]:
        """Compute the keys of any new buckets, and return the table rows that are needed to compare buckets.

        The first ranking level is always returned. Other levels are omitted if all buckets have the same value.
        """
        while len(buckets) > self._levels.shape[1]:
            self._levels = np.concatenate((self._levels, np.zeros_like(self._levels)), axis=1)
        for number in range(self._known, len(buckets)):
            group, key = buckets[number]
            ranked_class, measure = self.by_class.get(group), self._order.measure(key)
            if ranked_class is None or measure is None:
                self._levels[0, number] = NO_ENTRY
                continue
            ranking_key = self.ranked_classes.key(ranked_class, measure)
            self._levels[:, number] = ranking_key
            first = self._first = self._first or ranking_key
            self._differing_levels.update(level for level, value in enumerate(ranking_key) if value != first[level])
        self._known = len(buckets)
        return [self._levels[level] for level in sorted(self._differing_levels)]

    def key(self, bucket: int) -> tuple[int, ...]:
        return tuple(self._levels[:, bucket].tolist())


class BucketRejections:
    """Each bucket's rejection reason for one kind of request, encoded as an integer. NO_ENTRY means not rejected."""

    def __init__(self, reasons: BucketReasons) -> None:
        self.texts: list[str] = []
        self._reasons = reasons
        self._numbers: dict[str, int] = {}
        self._known = 0
        self._by_bucket: IntArray = np.zeros(64, np.int64)

    def by_bucket(self, buckets: list[BucketRef]) -> IntArray:
        while len(buckets) > len(self._by_bucket):
            self._by_bucket = np.concatenate((self._by_bucket, self._by_bucket))
        for number in range(self._known, len(buckets)):
            self._by_bucket[number] = self._number(*buckets[number])
        self._known = len(buckets)
        return self._by_bucket

    def _number(self, group: NodeClass, key: tuple[str, ResourceVector, ResourceVector, int]) -> int:
        text = self._reasons.reason_for(group, key) if self._reasons.covers(group) else None
        if text is None:
            return NO_ENTRY
        number = self._numbers.setdefault(text, len(self.texts))
        if number == len(self.texts):
            self.texts.append(text)
        return number


class WindowQuery:
    """A query over the nodes that have timed device bookings, evaluated for one request's time window."""

    def __init__(self, calendar: Calendar, request: Request) -> None:
        self.calendar = calendar
        self.buckets = calendar.at(request.start, request.end)

    def bucket(self, name: str) -> BucketRef | None:
        row = self.calendar.rows.get(name)
        return None if row is None else self.calendar.buckets[int(self.buckets[row])]

    def ranked(
        self,
        ranked_classes: RankedClasses,
        search: BucketSearch,
        tier: TierPolicy,
        *,
        compliant: bool,
    ) -> Iterator[Ranked]:
        """Yield the nodes that fit, best first, using the bucket search's amounts and exclusions."""
        requested, exclusion, binpack = search.requested, search.exclusion, tier.packing == "binpack"
        kind = "keys", id(ranked_classes), requested, binpack, compliant
        keys = self._cached(kind, lambda: BucketKeys(ranked_classes, requested, binpack=binpack, compliant=compliant))
        first, *others = keys.levels(self.calendar.buckets)
        scores = first[self.buckets]
        if exclusion is not None:
            self._exclude(scores, exclusion)
        for row in self._in_order(scores, others):
            name, bucket = self.calendar.names[row], int(self.buckets[row])
            if exclusion is None or exclusion.filters is None or exclusion.plugin_reason(name) is None:
                ranked_class = keys.by_class[self.calendar.buckets[bucket][0]]
                yield Ranked(name, tier.name, keys.key(bucket), ranked_class.violated)

    def count_rejections(self, reasons: BucketReasons, special: frozenset[str]) -> Counter[str]:
        """Count rejected nodes per reason, ignoring the nodes in `special`."""
        rejections = self._cached(("reasons", reasons.kind), lambda: BucketRejections(reasons))
        numbers = rejections.by_bucket(self.calendar.buckets)[self.buckets]
        for name in special & self.calendar.rows.keys():
            numbers[self.calendar.rows[name]] = NO_ENTRY
        counts = np.bincount(numbers[numbers >= 0], minlength=len(rejections.texts))
        return Counter({rejections.texts[number]: int(counts[number]) for number in np.flatnonzero(counts).tolist()})

    def _exclude(self, scores: IntArray, exclusion: ExclusionCheck) -> None:
        rows = self.calendar.rows
        for name in exclusion.skip & rows.keys():
            scores[rows[name]] = NO_ENTRY
        for name in exclusion.nodes_with_port_in_use() & rows.keys():
            exclusion.blocked += int(scores[rows[name]]) >= 0
            scores[rows[name]] = NO_ENTRY

    def _in_order(self, scores: IntArray, others: list[IntArray]) -> Iterator[int]:
        order = self.calendar.order
        for _ in range(MAX_GROUPS_BEFORE_SORT):
            top_score = scores.max(initial=NO_ENTRY)
            if top_score == NO_ENTRY:
                return
            rows: NDArray[np.intp] = np.flatnonzero(scores == top_score)
            for level in others:
                if len(rows) > 1:
                    values = level[self.buckets[rows]]
                    rows = rows[values == values.max()]
            best = int(rows[order[rows].argmin()])
            yield best
            rest = rows[np.argsort(order[rows])].tolist()
            yield from rest[1:]
            scores[rows] = NO_ENTRY
        rows = np.flatnonzero(scores > NO_ENTRY)
        levels = [-level[self.buckets[rows]] for level in reversed(others)]
        yield from rows[np.lexsort((order[rows], *levels, -scores[rows]))].tolist()

    def _cached(self, kind: Hashable, factory: Callable[[], Cached]) -> Cached:
        memo = self.calendar.memo
        value: Cached | None = memo.get(kind)
        if value is None:
            if len(memo) >= MAX_CACHE_ENTRIES:
                memo.clear()
            value = memo[kind] = factory()
        return value
