"""The wording of refusals: why one node is refused, and why no node of a pool fits.

A reason follows the name of its node and begins with a verb: `has 2.5 vcpu free, 6 needed`, `is cordoned`. Nodes are
counted by that text, so it says the same of every node that is refused for the same reason.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from rmctl.placement.amounts import RESOURCES, Amounts
from rmctl.resources.quantities import plain

MOST_GROUPS = 5
PLURAL_VERBS = {"has": "have", "is": "are", "lacks": "lack"}
"""Every reason begins with one of these verbs."""
SHARED = "is in use by other jobs, exclusive use needed"


def no_node_fits(refused: Mapping[str, int], nodes: int) -> str:
    """`no node fits: 2 nodes lack capability nvenc; 1 node has 2.5 vcpu free, 6 needed`.

    `refused` counts nodes by reason, the most common first. At most five reasons are named; the last clause counts
    the other nodes of the pool.
    """
    named = list(refused.items())[:MOST_GROUPS]
    clauses = [_clause(reason, count) for reason, count in named]
    others = nodes - sum(count for _, count in named)
    if others:
        clauses.append("1 other node does not fit either" if others == 1 else f"{others} other nodes do not fit either")
    return f"no node fits: {'; '.join(clauses)}"


def _clause(reason: str, nodes: int) -> str:
    if nodes == 1:
        return f"1 node {reason}"
    verb, _, rest = reason.partition(" ")
    return f"{nodes} nodes {PLURAL_VERBS[verb]} {rest}"


@lru_cache(4096)
def shortage(free: Amounts, asked: Amounts) -> str | None:
    """The first resource that is short; None if everything fits."""
    for resource, have, want in zip(RESOURCES, free, asked, strict=True):
        if want and have < want:
            return short_of(amount(resource, max(have, 0)), plain(want) if resource == "vcpu" else str(want))
    return None


def short_of(free: str, needed: str, condition: str = "") -> str:
    """`has 3 gpu free, 4 needed`. Only what meets the condition counts as free."""
    return f"has {free} free{condition}, {needed} needed"


def short_of_joined(count: int, kind: str, *, reported: bool = True) -> str:
    """`reported`: whether the node has reported any link between these devices."""
    unknown = "" if reported else ": it reports no links between them"
    return f"has no free set of {count} {kind} joined by NVLink{unknown}"


def amount(resource: str, number: int) -> str:
    """An amount with its unit: `2.5 vcpu`, `1 core`, `64 MiB of memory`."""
    match resource:
        case "vcpu":
            return f"{plain(number)} vcpu"
        case "cores":
            return "1 core" if number == 1 else f"{number} cores"
        case _:
            return f"{number} MiB of memory"


def closed(reason: str) -> str:
    """For a reason that closes the node to new jobs: `is cordoned`, `has no inventory`."""
    kind, _, tenant = reason.partition("=")
    if kind == "dedicated":
        return f"is dedicated to tenant {tenant}"
    return f"has {reason}" if reason.startswith("no ") else f"is {reason}"


def excluded(why: str) -> str:
    """For a node that has room, but not for this job."""
    return f"is excluded: {why}"


def outside_tiers(tier: str) -> str:
    """For a node whose tier the pool does not have."""
    return f"is in tier {tier}, which the pool does not have" if tier else "is in no tier of the pool"


def port_in_use(port: str) -> str:
    return f"has port {port} in use"


def used_exclusively(owner: str) -> str:
    return f"is used exclusively by {owner}"


def refused_by(rule: str, why: str) -> str:
    """For a rule of a plugin."""
    return f"is refused by {rule}: {why}"
