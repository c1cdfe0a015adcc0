"""The trace of a plan, as plain data for records and as text for people."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from itertools import islice
from typing import Any, Literal

from rmctl.placement.claims import ReservationShare
from rmctl.placement.context import context_of
from rmctl.placement.criteria import shares
from rmctl.placement.filters import refusals
from rmctl.placement.fleet import FleetView
from rmctl.placement.planner import STRAY, Seed, equal_to_best, plan, with_second_chances
from rmctl.placement.policy import PoolPolicy, Ranking
from rmctl.placement.request import Request
from rmctl.placement.result import MOST_REASONS, Answer, Placed, Plan, Provision, Unschedulable
from rmctl.resources.instants import rfc3339

FIRST_RANKED = 10
Outcome = Literal["placed", "provision", "unschedulable"]
NodeVerdict = Literal["chosen", "drawn", "kept", "refused", "not looked at"]


def trace(request: Request, fleet: FleetView, policy: PoolPolicy, *, seed: Seed = None) -> Trace:
    """Plan a request, with the result for every node of the pool: ranked nodes first, then the others by name."""
    return trace_of(plan(request, fleet, policy, seed=seed), request, fleet, policy)


def trace_of(done: Plan, request: Request, fleet: FleetView, policy: PoolPolicy) -> Trace:
    """Like `trace`, for a plan that is made already."""
    contexts = {tier.name: context_of(request, fleet, tier, policy.plugins) for tier in policy.tiers}
    stray = context_of(request, fleet, STRAY, policy.plugins)
    kept = {entry.node: entry for entry in done.ranked}
    refused = {rejection.node: rejection for rejection in done.rejections}
    nodes = []
    drawn_nodes = drawn(done, policy.ranking)
    for entry in done.ranked:
        chosen = isinstance(done.answer, Placed) and done.answer.node == entry.node
        verdict: NodeVerdict = "drawn" if entry.node in drawn_nodes else "chosen" if chosen else "kept"
        nodes.append(NodeTrace(entry.node, entry.tier, verdict, (), shares(policy.ranking, entry.key)))
    lenient = with_second_chances(request)
    for node in fleet.pool(request.pool):
        if node.name in kept:
            continue
        first = refused.get(node.name)
        if first is None:
            nodes.append(NodeTrace(node.name, node.tier, "not looked at"))
            continue
        asked = request if first.filter == "excluded" else lenient
        every = refusals(asked, node, contexts.get(node.tier, stray))
        nodes.append(NodeTrace(node.name, node.tier, "refused", tuple(rejection.text for rejection in every)))
    tiers = (TierTrace(t.tier, t.looked_at, t.nodes, t.kept, t.no_machine) for t in done.tiers)
    return Trace(outcome_of(done.answer), sentence(done), tuple(nodes), tuple(tiers))


@dataclass(frozen=True, slots=True)
class Trace:
    """The full trace of a plan."""

    outcome: Outcome
    sentence: str
    nodes: tuple[NodeTrace, ...]
    tiers: tuple[TierTrace, ...]


@dataclass(frozen=True, slots=True)
class NodeTrace:
    """The result for one node: all refusals, the counted one first, and the levels of its ranking from 0 to 1.

    One of the nodes with the verdict `drawn` was chosen at random.
    """

    node: str
    tier: str
    verdict: NodeVerdict
    refusals: tuple[str, ...] = ()
    levels: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TierTrace:
    """The result for one tier. `no_machine` says why it cannot start a machine; it is empty if it can."""

    tier: str
    looked_at: bool
    nodes: int
    kept: int
    no_machine: str


def tree(result: Trace) -> str:
    """The trace as text: the sentence, the nodes, and the tiers that can start machines."""
    lines = [result.sentence]
    looked_at = [node for node in result.nodes if node.verdict != "not looked at"]
    if looked_at:
        differing = _differing_levels(looked_at)
        lines += ["Nodes", *_columns([(node.node, node.verdict, _evidence(node, differing)) for node in looked_at])]
    lines += [
        f"  {tier.nodes} more in tier {tier.tier}, not checked because an earlier tier has a place"
        for tier in result.tiers
        if not tier.looked_at and tier.nodes
    ]
    machines = [(tier.tier, _machine_text(tier)) for tier in result.tiers if tier.no_machine != "fixed"]
    if result.outcome != "placed" and machines:
        lines += ["New machines", *_columns(machines)]
    return "\n".join(lines) + "\n"


def _differing_levels(nodes: list[NodeTrace]) -> list[str]:
    """The levels in which the kept nodes differ."""
    kept = [node.levels for node in nodes if not node.refusals]
    return [name for name in (kept[0] if kept else {}) if len({levels[name] for levels in kept}) > 1]


def _evidence(node: NodeTrace, differing: list[str]) -> str:
    if node.refusals:
        return "; ".join(node.refusals)
    return ", ".join(f"{name} {node.levels[name]:g}" for name in differing) or f"tier {node.tier}"


def _machine_text(tier: TierTrace) -> str:
    return f"no: {tier.no_machine}" if tier.no_machine else "yes"


def _columns(rows: Sequence[tuple[str, ...]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)][:-1]
    return ["  " + "  ".join([*(f"{cell:{w}}" for cell, w in zip(row, widths, strict=False)), row[-1]]) for row in rows]


def summary(done: Plan, ranking: Ranking) -> Summary:
    """`ranking` must be that of the policy of the plan."""
    answer = done.answer
    return Summary(
        outcome_of(answer),
        sentence(done),
        done.nodes,
        answer.node if isinstance(answer, Placed) else None,
        None if isinstance(answer, Unschedulable) else answer.tier,
        () if isinstance(answer, Unschedulable) else answer.violated,
        dict(islice(done.refused.items(), MOST_REASONS)),
        tuple((entry.node, shares(ranking, entry.key)) for entry in done.ranked[:FIRST_RANKED]),
    )


@dataclass(frozen=True, slots=True)
class Summary:
    """The summary of a plan in an event: the outcome, the most common reasons, and the ten best nodes."""

    outcome: Outcome
    sentence: str
    nodes: int
    node: str | None = None
    tier: str | None = None
    violated: tuple[str, ...] = ()
    refused: Mapping[str, int] = field(default_factory=dict)
    ranked: tuple[tuple[str, Mapping[str, float]], ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """Plain data, ready for JSON."""
        return {
            "outcome": self.outcome,
            "sentence": self.sentence,
            "nodes": self.nodes,
            "node": self.node,
            "tier": self.tier,
            "violated": list(self.violated),
            "refused": dict(self.refused),
            "ranked": [{"node": node, "levels": dict(levels)} for node, levels in self.ranked],
        }

    @classmethod
    def from_dict(cls, plain: Mapping[str, Any]) -> Summary:
        """Unknown fields are ignored."""
        ranked = tuple((entry["node"], entry["levels"]) for entry in plain["ranked"])
        known = {one.name: plain[one.name] for one in fields(cls) if one.name in plain}
        return cls(**{**known, "violated": tuple(plain["violated"]), "ranked": ranked})


def outcome_of(answer: Answer) -> Outcome:
    match answer:
        case Placed():
            return "placed"
        case Provision():
            return "provision"
        case Unschedulable():
            return "unschedulable"


def sentence(done: Plan) -> str:
    """The plan in one sentence that stands alone."""
    match done.answer:
        case Placed(node=node, tier=tier, inside=inside):
            return f"{node} of {done.nodes} nodes, tier {tier}{_reservation_text(inside)}"
        case Provision(tier=tier, shape=shape):
            return f"a new {shape.instance_type} in tier {tier}"
        case Unschedulable(reason=reason):
            return reason


def _reservation_text(inside: ReservationShare | None) -> str:
    if inside is None:
        return ""
    until = "" if inside.end is None else f" until {rfc3339(inside.end)}"
    return f", in its reservation {inside.name}{until}"


def drawn(done: Plan, ranking: Ranking) -> tuple[str, ...]:
    """The nodes among which the chosen one was drawn, the best first. Empty if none was drawn."""
    answer = done.answer
    if not isinstance(answer, Placed) or answer.inside is not None or ranking.top_n == 1:
        return ()
    kept = [one for one in done.ranked if one.tier == answer.tier and (answer.violated or not one.violated)]
    equals = tuple(entry.node for entry in equal_to_best(kept, ranking)) if kept else ()
    return equals if len(equals) > 1 and answer.node in equals else ()
