"""Co-located jobs leave a node together, in a move or because it lacks the program of one of them.

The job without its program goes first, so that the others are interrupted only once it is running.

In a move, each job prepares by itself. The first step that interrupts it, which is the end of the old instance or the
pause of its output, waits until all are ready. From then on none stays behind. Since a handover may fail, the others
stop their old instances only after it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from rmctl.controllers.disruption import Request, Urgency
from rmctl.controllers.kinds.job import permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import Running
from rmctl.controllers.kinds.job.placer import placement_request
from rmctl.controllers.kinds.job.view import Sibling
from rmctl.placement import PoolPolicy, plan
from rmctl.resources.kinds.job import Move, MovePhase
from rmctl.resources.names import Ref, people
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


@dataclass(frozen=True)
class Departure:
    """The nodes that the group leaves, with the reason, and the claims there of the other jobs."""

    nodes: Mapping[str, str] = field(default_factory=dict)
    claims: tuple[str, ...] = ()


def mates(builder: DecisionBuilder) -> list[Sibling]:
    """The jobs that must be on the same node as this one."""
    spec = builder.job.spec
    replica = (sibling for sibling in builder.view.siblings if sibling.mate.spec.role == spec.role)
    return [sibling for sibling in replica if sibling.mate.spec.job_name in spec.co_locate_with]


def plan_departure(builder: DecisionBuilder, policy: PoolPolicy) -> Departure:
    """Nothing to leave unless another node has room for the whole group, and is not known to lack a program of it."""
    view, others = builder.view, mates(builder)
    reasons = {node: f"lacks the program of {people(mate.ref.name)}" for mate in others for node in mate.lacking}
    left = reasons.keys() | {refusal.node for refusal in builder.status.recent_refusals(builder.now)}
    if not others or not left:
        return Departure()
    owners = {mate.mate.owner for mate in others}
    nodes = [node for name in sorted(left) if (node := view.fleet.node(name)) is not None]
    claims = tuple(name for node in nodes for name, claim in node.claims.items() if claim.owner in owners)
    if not reasons and not claims:
        return Departure()
    with view.fleet.without((*(claim.id for claim in builder.ended_claims), *claims)) as fleet:
        excluded = {**builder.facts.excluded, **reasons}
        request = placement_request(builder.job, builder.status, view, fleet, excluded, now=builder.now)
        found = plan(changed(request, second_chance=frozenset()), fleet, policy)
    return Departure(reasons, claims) if found.placed else Departure()


def follow(builder: DecisionBuilder) -> DecisionBuilder:
    """Give up the wanted instance if a job that must be on the same node runs elsewhere, since this node lacks its
    program. No restart is counted.
    """
    state = builder.wanted_state
    if builder.status.move is not None or not isinstance(state, Running):
        return builder
    node, own = state.row.node, {refusal.node for refusal in builder.status.recent_refusals(builder.now)}
    for mate in mates(builder):
        if node in mate.lacking and mate.serves and mate.node is not None and mate.node not in own:
            reason = f"leaves {node}, which lacks the program of {people(mate.ref.name)}, and joins it on {mate.node}"
            builder, granted = permits.acquire(builder, Request("restart", Urgency.IMMEDIATE))
            if granted:
                builder = builder.with_status(attempt=builder.status.next_attempt)
                return builder.adding(events=(Event("JobUpdated", reason),))
    return builder


def jobs_to_follow(builder: DecisionBuilder, node: str) -> tuple[Ref, ...]:
    """The jobs that must be on the node of this one, and run on another."""
    return tuple(mate.ref for mate in mates(builder) if mate.node not in (None, node))


def why_it_stays(builder: DecisionBuilder, node: str) -> str:
    """Why the job cannot leave the node alone: a job that must be on the same one does not move."""
    staying = [peer for peer in mates(builder) if peer.node == node and not peer.moves]
    if not staying:
        return ""
    return f"must stay on one node with {people(staying[0].ref.name)}, which does not move: drain the node to move both"


def have_left(builder: DecisionBuilder, move: Move) -> bool:
    """Whether a job that waited for this one has begun to leave, so that this one has to follow."""
    return move.ready and any(
        peer.node not in (None, move.source_node) or (peer.move is not None and peer.move.phase == "cutover")
        for peer in mates(builder)
    )


def may_enter(builder: DecisionBuilder, move: Move, phase: MovePhase) -> bool:
    """Whether the others are ready for this phase, which interrupts the job."""
    if move.phase == "cutover":
        return True
    staying = [peer.move for peer in mates(builder) if peer.node == move.source_node]
    return all(
        other is not None and other.ready and (phase == "cutover" or other.strategy != "handover") for other in staying
    )


def wake_after_step(builder: DecisionBuilder) -> DecisionBuilder:
    """Let the others decide again after each step of this job: they wait until it is ready, leaves or stays."""
    before, move = builder.job.status.move, builder.status.move
    if before is None or move is None or (before.phase, before.ready) == (move.phase, move.ready):
        return builder
    return builder.adding(wake=tuple(peer.ref for peer in mates(builder) if peer.move is not None))
