"""Refused nodes counted by reason, kept up to date from the moves between buckets."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Hashable, Mapping
from heapq import merge
from itertools import islice

from rmctl.placement.amounts import Amounts
from rmctl.placement.context import PlanContext
from rmctl.placement.filters import together, zone
from rmctl.placement.index.buckets import BucketIndex, ExclusionCheck, refusal_of
from rmctl.placement.index.classes import BucketKey, NodeClass, State
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.request import Request, project_of
from rmctl.placement.search.ranked_classes import class_refusal
from rmctl.placement.wording import SHARED, outside_tiers, shortage


class BucketReasons:
    """The reasons by which buckets refuse one kind of request, for nodes that are not special to it.

    Only nodes of `tiers` count. None: all nodes, also those whose tier the policy does not have.
    """

    def __init__(
        self, request: Request, context: PlanContext, policy: PoolPolicy, tiers: frozenset[str] | None
    ) -> None:
        self.request = request
        self.tiers = tiers
        self._context = context
        self._known = frozenset(tier.name for tier in policy.tiers)
        self._classes: dict[NodeClass, tuple[str | None, str | None]] = {}

    @property
    def kind(self) -> Hashable:
        """Equal for requests that are refused for the same reasons."""
        asked, context = self.request, self._context
        return (
            asked.asked,
            project_of(asked.owner),
            tuple(asked.labels.items()),
            (asked.tenant, asked.template, asked.override_reservation, asked.lease, asked.exclusive),
            context.zones if asked.same_zone == "hard" else None,
            None if context.group is None else context.group_reason,
            self._known,
            self.tiers,
        )

    def covers(self, group: NodeClass) -> bool:
        return self.tiers is None or group.exemplar.tier in self.tiers

    def class_reason(self, group: NodeClass) -> str | None:
        """The reason that refuses all nodes of the class, before amounts are compared."""
        return self._reasons_of_class(group)[0]

    def late_reason(self, group: NodeClass) -> str | None:
        """The reason that refuses a node of the class even if it has enough room."""
        return self._reasons_of_class(group)[1]

    def reason_for(self, group: NodeClass, key: BucketKey) -> str | None:
        """Why the nodes of a bucket are refused; None if they are kept."""
        class_reason, late_reason = self._reasons_of_class(group)
        return class_reason or self.shortage_reason(key) or refusal_of(key, self.request) or late_reason

    def shortage_reason(self, key: BucketKey) -> str | None:
        asked = self.request.asked
        vcpu, cores, memory = asked
        _, most, used, _ = key
        if not (
            (vcpu and used[0] + vcpu > most[0])
            or (cores and used[1] + cores > most[1])
            or (memory and used[2] + memory > most[2])
        ):
            return None
        return shortage(Amounts(*most[:3]).minus(Amounts(*used[:3])), asked)

    def _reasons_of_class(self, group: NodeClass) -> tuple[str | None, str | None]:
        found = self._classes.get(group)
        if found is None:
            found = self._classes[group] = self._class_reason(group), self._late_reason(group)
        return found

    def _class_reason(self, group: NodeClass) -> str | None:
        tier = group.exemplar.tier
        if tier not in self._known:
            return outside_tiers(tier)
        return class_refusal(self.request, self._context, group)

    def _late_reason(self, group: NodeClass) -> str | None:
        if self.request.exclusive and group.state is State.SHARED:
            return SHARED
        for rule in (together, zone):
            reason = rule(self.request, group.exemplar, self._context)
            if reason is not None:
                return reason
        return None


class RefusalCounts:
    """The counts of one kind of request. `catch_up` adds the moves since the last call."""

    def __init__(self, reasons: BucketReasons, bucket_index: BucketIndex) -> None:
        self.reasons = reasons
        self._read = len(bucket_index.moves)
        self._counts = _count_all(reasons, bucket_index)
        self._rows = sorted((-count, text) for text, count in self._counts.items())

    def catch_up(self, bucket_index: BucketIndex) -> None:
        """Add the moves since the last call."""
        moved: Counter[str] = Counter()
        for group, key, by in bucket_index.moves[self._read :]:
            reason = self.reasons.reason_for(group, key) if self.reasons.covers(group) else None
            if reason is not None:
                moved[reason] += by
        self._read = len(bucket_index.moves)
        for text, by in moved.items():
            if by:
                self._add(text, by)

    def first(self, changes: Mapping[str, int], most: int) -> dict[str, int]:
        """The most common reasons after these changes, the most common first, then by text."""
        rows = islice(self._rows, most + len(changes))
        same = (row for row in rows if row[1] not in changes)
        other = ((-count, text) for text, by in changes.items() if (count := self._counts.get(text, 0) + by) > 0)
        return {text: -negated for negated, text in islice(merge(same, sorted(other)), most)}

    def _add(self, text: str, by: int) -> None:
        before = self._counts.get(text, 0)
        if before:
            del self._rows[bisect_left(self._rows, (-before, text))]
        after = before + by
        if after:
            insort(self._rows, (-after, text))
            self._counts[text] = after
        else:
            self._counts.pop(text, None)


def refusal_counts(reasons: BucketReasons, bucket_index: BucketIndex) -> RefusalCounts:
    """The counts that the index keeps for this kind of request, up to date."""
    kind = reasons.kind
    found: RefusalCounts | None = bucket_index.refusal_counts.get(kind)
    if found is None:
        bucket_index.make_room()
        found = bucket_index.refusal_counts[kind] = RefusalCounts(reasons, bucket_index)
    else:
        found.catch_up(bucket_index)
    return found


def count_each_node(
    reasons: BucketReasons, bucket_index: BucketIndex, special: frozenset[str], exclusion: ExclusionCheck
) -> Counter[str]:
    """Count node by node, without the special ones: a plugin sees each node that all other filters keep."""
    counts: Counter[str] = Counter()
    for name in special & bucket_index.where.keys():
        group, key = bucket_index.where[name]
        reason = reasons.class_reason(group) or reasons.shortage_reason(key)
        if reason is not None and reasons.covers(group):
            counts[reason] -= 1
    for group, class_buckets in bucket_index.classes.items():
        if not reasons.covers(group):
            continue
        class_reason, late_reason = reasons.class_reason(group), reasons.late_reason(group)
        for key, names in class_buckets.buckets.items():
            reason = class_reason or reasons.shortage_reason(key)
            if reason is not None:
                counts[reason] += len(names)
                continue
            refused = refusal_of(key, reasons.request)
            for name in names:
                if name not in special:
                    text = exclusion.port_reason(name) or refused or late_reason or exclusion.plugin_reason(name)
                    if text:
                        counts[text] += 1
    return counts


def _count_all(reasons: BucketReasons, bucket_index: BucketIndex) -> dict[str, int]:
    counts: Counter[str] = Counter()
    for group, class_buckets in bucket_index.classes.items():
        if not reasons.covers(group):
            continue
        class_reason = reasons.class_reason(group)
        if class_reason is not None:
            counts[class_reason] += class_buckets.size
            continue
        late_reason = reasons.late_reason(group)
        for key, names in class_buckets.buckets.items():
            reason = reasons.shortage_reason(key) or refusal_of(key, reasons.request) or late_reason
            if reason:
                counts[reason] += len(names)
    return dict(+counts)
