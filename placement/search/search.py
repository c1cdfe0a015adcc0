"""Indexed placement, which gives the same result as the full planner without checking every node."""

from __future__ import annotations

from collections import Counter
from itertools import islice

from rmctl.placement.filters import first_rejection
from rmctl.placement.fleet import FleetView
from rmctl.placement.foreign_use import avoiding_foreign_use
from rmctl.placement.index.classes import BucketKey, NodeClass
from rmctl.placement.planner import Cascade, Seed, final_rejection, plan, unschedulable
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.request import Request
from rmctl.placement.result import MAX_REASONS, Plan, reason_of, sort_counts
from rmctl.placement.search.rejection_counts import BucketReasons, count_each_node, rejection_counts
from rmctl.placement.search.tier_search import TierSearch


def place(request: Request, fleet: FleetView, policy: PoolPolicy, *, seed: Seed = None, first: int = 0) -> Plan:
    """Return the same answer as `plan`, but faster, and without per-node rejections or tier outcomes.

    `first` is the number of top-ranked nodes to include in the result. Rejection reasons are counted only if that
    number is positive, or if the request is unschedulable.
    """
    by_tenant = request.tenant is not None and policy.ranking.by_tenant
    if policy.archived or request.pin is not None or by_tenant or _needs_full_plan(request, policy):
        return plan(request, fleet, policy, seed=seed)
    return avoiding_foreign_use(lambda each: _search(each, fleet, policy, seed, first), request, fleet)


def _search(request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed, first: int) -> Plan:
    search = TierSearch(request, fleet, policy, seed)
    cascade = Cascade(request, fleet, policy, seed, search)
    result = _plan_from(cascade, search, first)
    exclusion = search.buckets.exclusion
    if exclusion is not None and exclusion.taken:
        search.index.record_port_skips(request.asked_ports, exclusion.blocked)
    return result


def _needs_full_plan(request: Request, policy: PoolPolicy) -> bool:
    """Return True if a plugin or a counted resource rules out the indexed search.

    The index assumes that the nodes in a bucket are interchangeable, which does not hold for counted resources, plugin
    scorers and device pickers. Admission rules are also run only by the full planner.
    """
    if request.takes_gpu_share:  # its amounts differ from node to node
        return True
    kinds = () if request.want is None else request.want.kinds
    return bool(request.asked.counted) or any(
        plugin.scorers or plugin.admit is not None or not plugin.pickers.keys().isdisjoint(kinds)
        for plugin in policy.plugins
    )


def _plan_from(cascade: Cascade, search: TierSearch, first: int) -> Plan:
    outcome, policy = cascade.solve(), cascade.policy
    nodes, levels = len(search.index.members), policy.ranking.names
    if outcome is None:
        reason_counts = RejectionCounter(search, cascade).count(final=True)
        failure = unschedulable(cascade.request, search.index.members.values(), reason_counts)
        return Plan(failure, nodes, refused=reason_counts, levels=levels)
    if not first:
        return Plan(outcome, nodes, levels=levels)
    ranked = search.ranked(first)
    if cascade.special_choice is not None:
        ranked = [entry for entry in ranked if entry.node != cascade.special_choice.node]
        ranked.append(cascade.special_choice)
    reason_counts = RejectionCounter(search, cascade).count(final=False)
    return Plan(outcome, nodes, tuple(ranked[:first]), refused=reason_counts, levels=levels)


class RejectionCounter:
    """Counts rejections using the pool index, with the same result as checking every node.

    It starts from the cached counts for this kind of request, and corrects them for nodes that need individual checks.
    """

    def __init__(self, search: TierSearch, cascade: Cascade) -> None:
        self.search = search
        self.cascade = cascade

    def count(self, *, final: bool) -> dict[str, int]:
        """Return the most common rejection reasons, with the number of nodes for each.

        Set `final` for an unschedulable request, to count every node. Otherwise, only the searched tiers are counted.
        """
        search, exclusion, index = self.search, self.search.buckets.exclusion, self.search.buckets.index
        tiers = None if final else frozenset(search.searched)
        reasons = BucketReasons(search.request, search.context, search.policy, tiers)
        special = self._special_nodes()
        has_plugins = exclusion is not None and exclusion.filters is not None
        counts = Counter[str]()
        if search.booked is not None and has_plugins:
            special = special.union(search.booked.calendar.names)
        elif search.booked is not None:
            counts.update(search.booked.count_rejections(reasons, special))
        for name in special & search.index.members.keys():
            reason = self._final_reason(name) if final else self._reason_in_tier(name)
            if reason is not None:
                counts[reason] += 1
        if exclusion is not None and has_plugins:
            counts.update(count_each_node(reasons, index, special, exclusion))
            return dict(islice(sort_counts(+counts).items(), MAX_REASONS))
        for name in special & index.bucket_by_node.keys():
            group, key = index.bucket_by_node[name]
            reason = reasons.reason_for(group, key) if reasons.covers(group) else None
            if reason is not None:
                counts[reason] -= 1
        if exclusion is not None:
            counts.update(self._port_corrections(reasons, special))
        return rejection_counts(reasons, index).most_common(counts, MAX_REASONS)

    def _special_nodes(self) -> frozenset[str]:
        """Return the nodes whose bucket does not determine their rejection reason for this request."""
        search, exclusion = self.search, self.search.buckets.exclusion
        allies = (name for owner in search.request.allies for name in search.fleet.nodes_of(owner))
        skip = frozenset[str]() if exclusion is None else exclusion.skip
        special = (skip - search.crowded).union(allies, search.context.group or ())
        choice = self.cascade.special_choice
        return special if choice is None else special.union((choice.node,))

    def _final_reason(self, name: str) -> str:
        return reason_of(final_rejection(self.search.index.members[name], self.cascade, self.search.context))

    def _reason_in_tier(self, name: str) -> str | None:
        node, choice = self.search.index.members[name], self.cascade.special_choice
        context = self.search.searched.get(node.tier)
        if context is None or (choice is not None and choice.node == name):
            return None
        rejection = first_rejection(self.search.request, node, context)
        return None if rejection is None else reason_of(rejection)

    def _port_corrections(self, reasons: BucketReasons, special: frozenset[str]) -> Counter[str]:
        """Return the adjustments that account for port conflicts, which the cached counts do not include.

        Each node with a conflict is added to the port's reason, and subtracted from any reason it was counted under.
        """
        exclusion = self.search.buckets.exclusion
        assert exclusion is not None
        counts: Counter[str] = Counter()
        for name in exclusion.nodes_with_port_in_use() - special:
            group, key = self._bucket_of(name)
            if reasons.covers(group) and reasons.class_reason(group) is None and reasons.shortage_reason(key) is None:
                reason = reasons.reason_for(group, key)
                if reason is not None:
                    counts[reason] -= 1
                counts[exclusion.port_reason(name) or ""] += 1
        return counts

    def _bucket_of(self, name: str) -> tuple[NodeClass, BucketKey]:
        booked = self.search.booked
        bucket = None if booked is None else booked.bucket(name)
        return self.search.buckets.index.bucket_by_node[name] if bucket is None else bucket
