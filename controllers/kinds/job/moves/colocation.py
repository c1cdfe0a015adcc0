"""Moves co-located jobs off a node together, either in a migration or because the node lacks one job's program.

If a program is missing, the job that needs it moves first. The others are interrupted only once that job is running on
the new node.

In a migration, each job prepares its new instance independently. No job takes a disruptive step (stopping the old
instance, or pausing its output) until all jobs are ready, and once one has done so, the others must move too. Because a
handover can fail, the other jobs stop their old instances only after it completes.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.core.view import Sibling
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.start import shared_node
from rmctl.controllers.workloads.disruption.policy import Request, co_located
from rmctl.resources.kinds.job import Move, MovePhase
from rmctl.resources.names import job_display_name
from rmctl.resources.records.event import Event


def notify_partners(builder: DecisionBuilder) -> DecisionBuilder:
    """Enqueue the co-located jobs if this one no longer needs a node, because they may fit without it."""
    if builder.job.status.phase != "pending" or builder.status.phase not in ("completed", "dropped", "dormant"):
        return builder
    return builder.adding(enqueue=(job.ref for job in co_located(builder.job, builder.view.sibling_jobs)))


def join_moved_partner(builder: DecisionBuilder) -> DecisionBuilder:
    """Restart this job on the node that a co-located job moved to because its program is missing on this one.

    The restart does not count against the restart limit. A job that shares the replica's network or volumes does not
    wait for the other job to become ready, because that job starts only once this one has stopped.
    """
    if not builder.colocated:
        return builder
    state = builder.wanted_state
    if builder.status.move is not None or not isinstance(state, Running) or shared_node.data_node(builder):
        return builder
    node = state.row.node
    own = {refusal.node for refusal in builder.status.recent_refusals(builder.now)}
    for peer in builder.colocated:
        is_due = peer.serves or _shares_replica_with(builder, peer)
        if node in peer.lacking and is_due and peer.node is not None and peer.node not in own:
            reason = f"is moving to {peer.node} to join {job_display_name(peer.ref.name)}, which cannot run on {node}"
            return gate.end_instance(builder, Request("colocation"), event=Event("JobUpdated", reason)).builder
    return builder


def _shares_replica_with(builder: DecisionBuilder, peer: Sibling) -> bool:
    return builder.job.spec.shares_replica and peer.job.spec.shares_replica


def colocation_blocker(builder: DecisionBuilder, node: str) -> str | None:
    """Return why the job cannot leave the node if a co-located job is staying there, or None."""
    staying = [peer for peer in builder.colocated if peer.node == node and not peer.is_moving]
    if not staying:
        return None
    name = job_display_name(staying[0].ref.name)
    return f"must share a node with {name}, which is not moving; drain the node to move both"


def have_left(builder: DecisionBuilder, move: Move) -> bool:
    """Return True if a co-located job has already begun to leave the source node, so that this job must move too.

    A job that shares the replica and was only rescheduled does not count: it does not start until this job stops.
    """
    return move.ready and any(
        peer.node not in (None, move.source_node) or (peer.move is not None and peer.move.phase == "cutover")
        for peer in builder.colocated
        if peer.move is not None or not _shares_replica_with(builder, peer)
    )


def may_enter(builder: DecisionBuilder, move: Move, phase: MovePhase) -> bool:
    """Return True if the co-located jobs are ready for this job to enter a disruptive phase."""
    if move.phase == "cutover":
        return True
    staying = [peer.move for peer in builder.colocated if peer.node == move.source_node]
    return all(
        other is not None and other.ready and (phase == "cutover" or other.strategy != "handover") for other in staying
    )


def enqueue_after_step(builder: DecisionBuilder) -> DecisionBuilder:
    """Enqueue the co-located jobs when this job's move progresses, since their moves may be waiting for it."""
    before = builder.job.status.move
    move = builder.status.move
    if before is None or move is None or (before.phase, before.ready) == (move.phase, move.ready):
        return builder
    return builder.adding(enqueue=tuple(peer.ref for peer in builder.colocated if peer.move is not None))
