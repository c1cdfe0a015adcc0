"""Keeps the jobs that share a private network or a bundle volume on one node, next to the replica's data.

Placement treats them as a co-located group. That alone would let some run on a new node while others are still stopping
on the old one, where they could neither reach each other nor see the same files.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import find_loss, start_of
from rmctl.controllers.scheduling.placement_requests import owner_of
from rmctl.controllers.workloads.disruption.policy import co_located
from rmctl.controllers.workloads.disruption.stop_time import longest_stop
from rmctl.controllers.workloads.move_phases import is_committed
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.allocation import DRAINING, UNUSABLE, Allocation
from rmctl.resources.records.event import Event


class Straggler(NamedTuple):
    """A job of the same replica that may be running on another node."""

    job: Job
    node: str

    @property
    def refs(self) -> tuple[Ref, Ref]:
        return self.job.ref, Ref("node", self.node)

    def describe(self) -> str:
        return f"is waiting for {job_display_name(self.job.name)} to stop on {self.node}"


def track_data(builder: DecisionBuilder) -> DecisionBuilder:
    """Record the node on which an instance with data has run, so that the bundle can bind the replica to it.

    The record is dropped once that node is gone. The bundle's binding still applies, and only the bundle lifts it.
    A job that mounts only bundle volumes follows that binding, wherever it has stored data before.
    """
    spec = builder.job.spec
    node = builder.status.data_node
    if not spec.shares_replica:
        return builder
    if spec.data_node is not None and not spec.keeps_own_data and node != spec.data_node:
        return builder if node is None else builder.with_status(data_node=None)
    if node is not None:
        is_gone = node == spec.data_node and builder.view.node(node).abandoned
        return builder.with_status(data_node=None) if is_gone else builder
    used = next(
        (allocation.node for allocation in builder.view.allocations if _has_stored_data(builder, allocation)), None
    )
    return builder if used is None else builder.with_status(data_node=used)


def _has_stored_data(builder: DecisionBuilder, allocation: Allocation) -> bool:
    row = builder.view.instance(allocation.instance)
    if row is None or row.started_at is None or builder.view.node(allocation.node).abandoned:
        return False
    if not builder.job.spec.keeps_data or (allocation.instance == builder.wanted and not builder.outdated):
        return builder.job.spec.keeps_data
    start = start_of(builder.view, allocation.instance)
    return start is not None and JobSpec.model_validate(start.request["spec"]).keeps_data


def data_node(builder: DecisionBuilder) -> str | None:
    """Return the node that holds the replica's data, even if the bundle has yet to bind the replica to it."""
    if not builder.job.spec.shares_replica:
        return None
    nodes = (builder.status.data_node, builder.job.spec.data_node, *(job.data_node for job in _replica_peers(builder)))
    return next(filter(None, nodes), None)


def _replica_peers(builder: DecisionBuilder) -> list[Job]:
    return co_located(builder.job, builder.view.sibling_jobs) if builder.job.spec.shares_replica else []


def stale_allocations(builder: DecisionBuilder) -> list[str]:
    """Return the other jobs' allocations that must not attract this job, because those jobs will follow it.

    These are the allocations on a lost node or a failed launch, and those of instances that predate the shared network
    or volume.
    """
    fleet = builder.view.fleet
    nodes = builder.view.nodes
    spec = builder.job.spec
    group = co_located(builder.job, builder.view.sibling_jobs) if spec.co_locate_with else []
    placed = [(job, name) for job in group for name in fleet.nodes_of(owner_of(job.ref))]
    shared = {name for job, name in placed if spec.shares_replica and job.status.shares_replica}
    home = shared | ({data_node(builder)} - {None})
    lost = {name for name, node in nodes.items() if node.lost}
    fenced = builder.view.fenced_partners
    stale = [
        (owner_of(job.ref), fleet.node(name))
        for job, name in placed
        if (name in lost and find_loss(nodes[name], job.spec, builder.now, is_fenced=job.ref in fenced) is not None)
        or builder.view.node(name).failed_machine
        or (home and name not in home)
    ]
    return [key for owner, node in stale if node for key, claim in node.claims.items() if claim.owner == owner]


def longest_stop_seconds(builder: DecisionBuilder) -> float:
    """Return how long the job may have to wait for the rest of its replica to stop."""
    peers = _replica_peers(builder)
    return max((longest_stop(job, (builder.job, *peers)).seconds for job in peers), default=0.0)


def find_straggler(builder: DecisionBuilder, node: str) -> Straggler | None:
    """Return a job that must stop on another node before this job may start on `node`."""
    peers = (job for job in _replica_peers(builder) if job.status.shares_replica)
    return next((Straggler(job, name) for job in peers for name in _occupied_nodes(builder, job) if name != node), None)


def _occupied_nodes(builder: DecisionBuilder, job: Job) -> Iterator[str]:
    """Yield the nodes on which the job has an allocation, except those that are known to have no running instance."""
    move = job.status.move
    idle = None
    if move is not None and move.strategy == "stopThenStart" and move.phase in ("startingTarget", "done"):
        idle = move.source_node
    elif move is not None and move.phase != "lost" and not is_committed(move.strategy, move.phase):
        idle = move.target_node
    if job.status.phase != "backoff":
        nodes = builder.view.fleet.nodes_of(owner_of(job.ref))
        yield from (name for name in nodes if name != idle or name == job.status.node)


def wait_for_straggler(
    builder: DecisionBuilder, node: str, straggler: Straggler, *, cite: Event | None = None
) -> DecisionBuilder:
    """Hold back the start on `node`, and enqueue the other job so that it stops or follows."""
    message = f"is assigned to {node} and {straggler.describe()}"
    waiting = builder.adding(enqueue=(straggler.job.ref,) if _must_follow(builder, straggler) else ())
    return waiting.holding("Straggler", message, *straggler.refs, Ref("node", node), node=node, cite=cite)


def describe_misplacement(builder: DecisionBuilder, node: str) -> str | None:
    """Return why the job must give up an allocation on `node` that it has not used yet, or None.

    This happens if a lost node returns, or a job stores data, after only some of the jobs have left.
    """
    if (bound := data_node(builder)) not in (None, node):
        return f"its replica's data is on {bound}"
    straggler = find_straggler(builder, node)
    if straggler is None or _must_follow(builder, straggler) or _is_leaving(builder, straggler):
        return None
    return f"{job_display_name(straggler.job.name)} is staying on {straggler.node}"


def _must_follow(builder: DecisionBuilder, straggler: Straggler) -> bool:
    """Return True if this job cannot start on the other job's node, so that the other job has to come to it."""
    return any(refusal.node == straggler.node for refusal in builder.status.recent_refusals(builder.now))


def _is_leaving(builder: DecisionBuilder, straggler: Straggler) -> bool:
    job = straggler.job
    node = builder.view.fleet.node(straggler.node)
    if node is None or {DRAINING, *UNUSABLE}.intersection(node.no_schedule):
        return True
    return job.deleting or job.status.phase == "stopping" or job.status.migration is not None
