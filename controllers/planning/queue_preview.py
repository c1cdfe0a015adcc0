"""Applies a pool's `queue` to the jobs and reservations of a plan, as their reconciles would."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.scheduling.backlog import priority_of
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import SiblingSpec, request_for
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.queue_messages import describe_queued
from rmctl.controllers.scheduling.turn import Contender, TooLarge, Turn, family_of, total_demand
from rmctl.placement import Placed, PoolPolicy, Request
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref


class Waiting(NamedTuple):
    """`outcome` is queued or unschedulable, as in `Preview`."""

    outcome: str
    reason: str


def job_turn(
    reader: FleetReader, planned: PlannedFleet, pool: Pool, ref: Ref, spec: JobSpec, job: Job | None
) -> Turn | None:
    """Return the standing that a job with this spec would have, or None if the pool has no `queue`."""
    uid = f"planned/{ref.project}/{ref.name}" if job is None else job.uid
    return _turn(reader, planned, pool, Contender(uid, ref, spec.priority, family_of(ref.project, spec)))


def reservation_turn(reader: FleetReader, planned: PlannedFleet, pool: Pool, resource: Reservation) -> Turn | None:
    priority = priority_of(resource)
    return _turn(reader, planned, pool, Contender(resource.uid, resource.ref, priority, resource.uid))


def check_job(
    reader: FleetReader,
    planned: PlannedFleet,
    turn: Turn,
    spec: JobSpec,
    request: Request,
    policy: PoolPolicy,
    placed: Placed | None,
) -> Waiting | None:
    """Return why the queue would hold the job back, or None if the placer's result stands.

    Nothing is held for a job that waits outside the queue: one that is still running with its old spec, has
    dependencies, or is only a part of a gang.
    """
    current = reader.allocations(uid=turn.contender.uid)
    replaced = total_demand(map(claim_of, current), planned.view)
    inside = None if placed is None else placed.reservation
    verdict = turn.check([request], planned.view, policy, fits=placed is not None, inside=inside, replaced=replaced)
    return _waiting(planned, spec.pool, turn, verdict, may_hold=not (current or spec.after or spec.gang_size))


def check_gang(
    reader: FleetReader, planned: PlannedFleet, members: Sequence[SiblingSpec], leader: Job | None
) -> Waiting | None:
    """Return what a gang that does not fit now would wait for, or None if its pool does not exist or has no `queue`."""
    ref, spec = members[0].ref, members[0].spec
    pool = reader.by_name(Pool, spec.pool)
    turn = None if pool is None else job_turn(reader, planned, pool, ref, spec, leader)
    if pool is None or turn is None:
        return None
    requests = [
        request_for(
            member.ref, member.spec, [other for other in members if other is not member], planned.view, now=reader.now
        )
        for member in members
    ]
    policy = Provisioner(pool, reader.scheduling(), planned.supply(pool.name, reader)).policy
    verdict = turn.check(requests, planned.view, policy, fits=False)
    never = Waiting("unschedulable", f"its gang of {len(members)} would not fit even if the pool were empty")
    return _waiting(planned, pool.name, turn, verdict, may_hold=not spec.after) or never


def _waiting(
    planned: PlannedFleet, pool: str, turn: Turn, verdict: QueueStatus | TooLarge | None, *, may_hold: bool
) -> Waiting | None:
    if isinstance(verdict, QueueStatus):
        return Waiting("queued", enqueue(planned, pool, turn, verdict, may_hold=may_hold))
    return None if verdict is None else Waiting("unschedulable", verdict.message)


def enqueue(planned: PlannedFleet, pool: str, turn: Turn, status: QueueStatus, *, may_hold: bool) -> str:
    """Return what the contender would wait for and, with `may_hold`, add its nomination to the plan."""
    status = status if may_hold else QueueStatus(limit=status.limit)
    nominees = [nominee for nominee in planned.nominees[pool] if nominee.uid != turn.contender.uid]
    added = [] if status.nomination is None else [turn.contender._replace(nomination=status.nomination)]
    planned.nominees[pool] = nominees + added
    return describe_queued(status, turn.project, turn.limits)


def _turn(reader: FleetReader, planned: PlannedFleet, pool: Pool, contender: Contender) -> Turn | None:
    if pool.spec.queue is None:
        return None
    nominees = planned.nominees.setdefault(pool.name, list(reader.nominees(pool.name)))
    nomination = next((nominee.nomination for nominee in nominees if nominee.uid == contender.uid), None)
    return Turn.among(nominees, contender._replace(nomination=nomination), pool.spec.queue, reader.now)
