"""Describes a queued job's current position and prospects, for `why`."""

from __future__ import annotations

import math
from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.scheduling.backlog import Backlog
from rmctl.controllers.scheduling.loans import earliest_return
from rmctl.controllers.scheduling.placement_requests import requests_of
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.queue_messages import (
    describe_beyond_limit,
    describe_held,
    describe_victims,
    format_amount,
)
from rmctl.controllers.scheduling.schedule import Ask, schedule
from rmctl.controllers.scheduling.turn import Turn
from rmctl.controllers.workloads.disruption.policy import may_preempt
from rmctl.placement import Amounts, Claim, FleetView, PoolPolicy, Request
from rmctl.placement.explain.explanation import find_gap
from rmctl.placement.explain.suggestions import Suggestion
from rmctl.placement.filters import may_host_with_devices
from rmctl.placement.nomination import fits_when_empty, jobs_in_the_way
from rmctl.placement.request import visible_owner_name
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_queue import NominatedNode, Nomination
from rmctl.resources.model import updated
from rmctl.resources.quantities import format_milli, milli
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed

MAX_SUGGESTED_MINUTES = 180


def describe_position(backlog: Backlog, job: Job, request: Request, now: float) -> str:
    """Return text such as `2 of 38; project nlp is using 8 of its 8 gpu`, or "" if the job is not queued."""
    position, turn = backlog.position(job.uid, now), backlog.turn(job, now)
    if position is None or turn is None:
        return ""
    nomination, fleet = turn.contender.nomination, backlog.view
    demand = turn.charges(fleet).expected([request] * (job.spec.gang_size or 1))
    obstacle = None if job.status.queue is None else job.status.queue.obstacle
    is_at_limit = job.status.queue is not None and job.status.queue.limit is not None
    resource = None if obstacle and not is_at_limit else turn.exceeded_limit(request, demand, fleet)
    if resource:
        prospect = _describe_usage(turn, resource, demand[resource], request, fleet)
        prospect += turn.charges(fleet).explain(request)
        if nomination is not None and not nomination.nodes and (start := turn.contender.window(now)[0]) is not None:
            prospect += f"; expected to be within the limit by {_format_start(start)}"
    elif nomination is not None and nomination.victims:
        prospect = describe_held(nomination) + describe_victims(job.status.queue)
    elif nomination is not None and nomination.nodes:
        prospect = f"{describe_held(nomination)}; {_describe_start(nomination, request, fleet, now)}"
    elif any(nominee.nodes for nominee in turn.ahead):
        prospect = "waiting for capacity that is not held for other jobs"
    else:
        prospect = "waiting for capacity to become free"
    if obstacle is not None:
        prospect += f"; {obstacle}"
    if not resource and not turn.contender.victims and _has_preemptible_peer(turn):
        prospect += f"; preemptible jobs yield only to a priority above {turn.contender.priority}"
    prospect += describe_beyond_limit(job.status.queue, job.project)
    if (last := job.status.last_exit) is not None and last.cause == "preempted" and job.spec.preemptible:
        prospect += f"; its last attempt {last.reason}"
    return f"{position[0]} of {position[1]}; {prospect}"


def _has_preemptible_peer(turn: Turn) -> bool:
    """Return True if the contender could preempt a job if only its priority were higher."""
    priority = turn.contender.priority
    others = (job for job in turn.preemptible.values() if job.uid != turn.contender.uid)
    return any(may_preempt(job, priority + 1) and not may_preempt(job, priority) for job in others)


def _describe_usage(turn: Turn, resource: str, needed: int, request: Request, fleet: FleetView) -> str:
    used, limit = fleet.usage(request.pool).used(turn.project, resource, turn.now, turn.exempt), turn.limits[resource]
    text = f"project {turn.project} is using {format_milli(used)} of its {format_amount(resource, limit)}"
    if used + needed > milli(limit):
        return text
    return f"{text}, and the rest is held for its reservations or other queued jobs"


def _describe_start(nomination: Nomination, request: Request, fleet: FleetView, now: float) -> str:
    if nomination.start is not None and nomination.start <= now:
        return "expected to start as soon as the jobs there have stopped"
    if nomination.start is not None:
        return f"expected start by {_format_start(nomination.start)}"
    endless = (claim for held in nomination.nodes for claim in _blockers(held, request, fleet) if claim.end is None)
    blocker = next(endless, None)
    if blocker is None:
        return "start unknown"
    return f"start unknown: {visible_owner_name(request, blocker.owner)} on {blocker.node} has no time limit"


def _format_start(start: float) -> str:
    """Round up to the minute. The client converts this form to its user's time zone."""
    return rfc3339(math.ceil(start / 60) * 60)


def suggest_preemptible(
    job: Job, fleet: FleetView, turn: Turn | None, provisioner: Provisioner, lenders: Sequence[str]
) -> tuple[Suggestion, ...]:
    """Suggest borrowing to a member whose job would start now if it were preemptible, and so last in the queue."""
    spec = job.spec
    if turn is None or not turn.policy.backfill or spec.owner is None or spec.preemptible or spec.reservation:
        return ()
    if not job.is_queued or spec.interactive:
        return ()
    returns_by = earliest_return(updated(spec, preemptible=True), turn.now)
    requests = requests_of(job, fleet, turn.now)
    asks = [
        Ask(changed(each, returns_by=returns_by, lenders=lenders, avoids_cut=False), each.owner) for each in requests
    ]
    held = [claim for nominee in turn.nominees if nominee.uid != job.uid for claim in nominee.claims(turn.now)]
    with fleet.with_claims(held):
        placed = schedule(asks, fleet, provisioner.without_launches("it is borrowing")).placed
    if placed is None:
        return ()
    outcome = f"it would start now on {placed.node}, and be requeued when the capacity is needed"
    return (Suggestion(f"it was submitted with --preemptible, or sbatch's --qos=preemptible ({outcome})"),)


def suggest_time_limit(job: Job, request: Request, fleet: FleetView, policy: PoolPolicy) -> tuple[Suggestion, ...]:
    """Suggest a time limit that fits before a reservation or a drain, and still does a minute from now."""
    gap = find_gap([request], fleet, policy) if request.must_finish and job.is_queued else None
    if gap is None or request.start is None:
        return ()
    minutes = int(gap.end - request.start - job.spec.stop_grace_seconds) // 60 - 1
    if minutes < 1:
        return ()
    limit = f"{minutes}m" if minutes < MAX_SUGGESTED_MINUTES else f"{minutes // 60}h"
    return (Suggestion(f"its time limit was {limit} or less"),)


def suggest_backfill(
    reader: FleetReader, job: Job, pool: Pool, request: Request, fleet: FleetView, policy: PoolPolicy
) -> tuple[Suggestion, ...]:
    """Suggest `queue.backfill` if the waiting job has been overtaken on a node that could run it."""
    since = job.status.waiting_since
    if since is None or job.status.node or job.spec.node_service or (pool.spec.queue and pool.spec.queue.backfill):
        return ()
    emptied = (node.with_claims({}) for node in fleet.pool(pool.name) if node.in_use)
    hosts = {node.name for node in emptied if may_host_with_devices(request, node)}
    allocations = reader.allocations(pool=pool.name) if hosts else ()
    smaller = {held.owner for held in allocations if held.node in hosts and _is_smaller(held, request)}
    is_overtaken = any(_has_overtaken(reader.find(owner), job, since) for owner in smaller)
    if not (is_overtaken and fits_when_empty([request], fleet, policy)):
        return ()
    text = f"{pool.ref} had queue.backfill, which holds freed capacity for it; later, smaller jobs are overtaking it"
    return (Suggestion(text, command("patch", pool.ref, "--patch", '{"spec": {"queue": {"backfill": true}}}')),)


def _is_smaller(held: Allocation, request: Request) -> bool:
    amounts = Amounts.named(held.amounts)
    has_fewer_devices = len(held.devices) < sum(ask.count for ask in request.devices)
    return not held.service and (request.exclusive or has_fewer_devices or not amounts.covers(request.amounts))


def _has_overtaken(other: object, job: Job, since: float) -> bool:
    """Return True if the other job arrived later, and does not have a higher priority."""
    if not isinstance(other, Job) or other.owner == job.owner:
        return False
    return whole_milliseconds(other.created_at) > since and other.spec.priority <= job.spec.priority


def describe_holds(turn: Turn, request: Request) -> dict[str, str]:
    """Say, by node, which queued jobs capacity is held for while the request would run. It does not count as free."""
    owners: dict[str, dict[str, None]] = {}
    for claim in turn.held_claims():
        if claim.overlaps(turn.now, request.end):
            owners.setdefault(claim.node, {})[visible_owner_name(request, claim.owner)] = None
    return {node: f"capacity is held for {', '.join(names)}" for node, names in owners.items()}


def _blockers(held: NominatedNode, request: Request, fleet: FleetView) -> list[Claim]:
    """Return the claims of the node's jobs, beginning with those that have a nominated device."""
    node = fleet.node(held.node)
    jobs = [] if node is None else jobs_in_the_way(request, node)
    return sorted(jobs, key=lambda claim: held.devices.keys().isdisjoint(dict(claim.devices)))
