"""Chooses the ranks with which keepalived moves an address to a listed node, without a moment in which none has it."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from rmctl.resources.records.floating import MAX_RANK, Rank

BASE_RANK = 100


def next_ranks(
    ip: str, listed: Mapping[str, tuple[str, ...]], ranks: Mapping[str, int], holders: Collection[str]
) -> dict[str, Rank]:
    """Return the rank that each node should be given now. A node that is left out keeps what it has.

    `listed` holds the ready instances by node, and `ranks` the highest rank that each node may have. A listed holder
    is raised first and lowered last, so that another listed node does not take the address from it in between.
    """
    if not listed:
        return {}
    stale = {node: rank for node, rank in ranks.items() if rank and node not in listed}
    target = min(max(BASE_RANK, max(stale.values(), default=0) + 1), MAX_RANK)
    keepers = {node: ranks.get(node, 0) for node in listed if node in holders}
    others = [ranks.get(node, 0) for node in listed if node not in holders]
    desired = {node: Rank(ip) for node in stale if keepers}
    for node, instances in listed.items():
        if node in keepers:
            desired[node] = Rank(ip, max((target, *others)), instances)
        else:
            desired[node] = Rank(ip, min(target, max(keepers.values(), default=target)), instances)
    return desired
