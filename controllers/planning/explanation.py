"""Explains why a job is pending, and what would make it fit."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.kinds.job.core.view import JobView, Sibling
from rmctl.controllers.kinds.node.schedulable import is_drained
from rmctl.controllers.planning.lost_instances import suggest_termination
from rmctl.controllers.planning.queue_position import (
    describe_holds,
    describe_position,
    suggest_backfill,
    suggest_preemptible,
    suggest_time_limit,
)
from rmctl.controllers.scheduling.backlog import is_unschedulable
from rmctl.controllers.scheduling.placement_requests import SiblingSpec, owner_of
from rmctl.controllers.scheduling.schedule import Ask, schedule
from rmctl.placement import FleetView, Placed, PoolPolicy, Request, place
from rmctl.placement.explain.suggestions import Suggestion, would_fit
from rmctl.placement.explain.trace import Trace, trace_of
from rmctl.placement.filters import Rejection
from rmctl.placement.gang import book_member
from rmctl.resources.commands import command, names_any
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.values import changed


@dataclass(frozen=True)
class Explanation:
    """Why a job can or cannot be placed.

    `nodes` pairs each node with the reasons it was rejected or, if there are none, with its verdict. `would_fit` lists
    changes that would make the job schedulable, each verified by a trial placement.
    """

    message: str
    nodes: tuple[tuple[str, str], ...]
    would_fit: tuple[Suggestion, ...]
    command: str | None = None
    """The first command suggested in `would_fit`."""
    rejections: tuple[Rejection, ...] = ()
    """The rejected nodes, each with the first filter that rejected it."""
    position: str = ""
    """For a queued job, its position in the queue and what it is waiting for."""


def explain(reader: FleetReader, job: Job) -> Explanation | None:
    """Run the placer for this job as if it had no allocations. Returns None if its pool does not exist."""
    with reader.planning() as fleet:
        pool = reader.by_name(Pool, job.spec.pool)
        if pool is None:
            return None
        view = fleet.view.copy()
        for allocation in reader.allocations(uid=job.uid):
            view.drop_claim(allocation.id)
        request = request_of(job, reader.bundle_jobs(job.spec.bundle, job.project), view, reader.now)
        backlog = fleet.backlog(pool.name)
        position, turn = describe_position(backlog, job, request, reader.now), backlog.turn(job, reader.now)
    provisioner = reader.provisioner(pool).for_job(job, job.status, reader.now)
    borrowing = suggest_preemptible(job, view, turn, provisioner, reader.lenders(pool.name)) if position else ()
    if turn is not None and not job.spec.node_service:
        charges, requests = turn.charges(view), [request] * (job.spec.gang_size or 1)
        demand = charges.expected(requests)
        if too_large := turn.find_too_large(demand, charges.explain(request)):
            return Explanation(too_large.message, (), (), command("edit", job.belongs_to))
        if position and turn.exceeded_limit(request, demand, view):
            return Explanation(position, (), borrowing, position=position)
        request = changed(request, excluded={**charges.exclusions(requests), **request.excluded})
        for claim in () if is_unschedulable(job) else turn.held_claims():
            view.put_claim(claim)
    policy = provisioner.policy
    missing = 1 + (_book_other_members(reader, job, view, policy) if job.spec.gang_size else 0)
    scheduled = schedule([Ask(request, "planned")], view, provisioner, ranked=None)
    request, result = scheduled.request, scheduled.plan
    job_trace = trace_of(result, request, view, policy)
    advice = suggest_backfill(reader, job, pool, request, view, policy)
    if scheduled.placed is None:
        advice += suggest_time_limit(job, request, view, policy) + borrowing
    if position and turn is not None:
        nodes = _nodes(job_trace, describe_holds(turn, request))
        return Explanation(job_trace.message, nodes, advice, None, result.rejections, position)
    _mark_drained_as_cordoned(reader, pool, view)
    lost = suggest_termination(reader, request, view, provisioner, missing) if scheduled.placed is None else ()
    suggestions = (*lost, *advice, *would_fit(request, view, policy, size=missing, may_remove_jobs=not lost))
    first_step = next((suggestion.command for suggestion in suggestions if suggestion.command), None)
    return Explanation(job_trace.message, _nodes(job_trace, {}), suggestions, first_step, result.rejections)


def _mark_drained_as_cordoned(reader: FleetReader, pool: Pool, view: FleetView) -> None:
    """Have `uncordon` suggested for a node whose drain is done. For any other drain, it would cancel the drain."""
    for node in [node for node in view.pool(pool.name) if node.no_schedule == (DRAINING,)]:
        stored = reader.by_name(Node, node.name)
        if stored is not None and is_drained(stored):
            view.put_node(replace(node, no_schedule=("cordoned",)))


def advice_of(suggestions: Sequence[Suggestion], created: Collection[Ref]) -> tuple[str, ...]:
    """`created` are the resources that exist only in the preview, so that a command that names one would fail."""
    return tuple(f"{text}: {line}" if line and not names_any(line, created) else text for text, line in suggestions)


def request_of(job: Job, bundle: Sequence[Job], view: FleetView, now: float) -> Request:
    """Build the request that the job's reconcile would. `bundle` holds all jobs of its bundle."""
    siblings = tuple(Sibling(other.ref, SiblingSpec.of(other)) for other in bundle if other.uid != job.uid)
    return placement_request(job, job.status, JobView(siblings=siblings), view, now=now)


def members_of(job: Job, bundle: Sequence[Job]) -> list[Job]:
    """Return the jobs of the job's entry, including itself, by rank."""
    return sorted((other for other in bundle if other.spec.entry == job.spec.entry), key=lambda other: other.spec.rank)


def _book_other_members(reader: FleetReader, job: Job, view: FleetView, policy: PoolPolicy) -> int:
    """Claim capacity for the job's fellow members that have no allocation yet, and return how many do not fit."""
    missing, bundle = 0, reader.bundle_jobs(job.spec.bundle, job.project)
    for member in bundle:
        if member.uid != job.uid and member.spec.entry == job.spec.entry and not view.nodes_of(owner_of(member.ref)):
            request = request_of(member, bundle, view, reader.now)
            if isinstance(placed := place(request, view, policy).outcome, Placed):
                book_member(view, request, placed, member.spec.rank)
            else:
                missing += 1
    return missing


def _nodes(job_trace: Trace, holds: dict[str, str]) -> tuple[tuple[str, str], ...]:
    rows = []
    for node in job_trace.nodes:
        held = (holds[node.node],) if node.refusals and node.node in holds else ()
        rows.append((node.node, "; ".join((*node.refusals, *held)) or node.verdict))
    return tuple(rows)
