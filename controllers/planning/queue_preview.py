"""Applies a pool's `queue` to the jobs and reservations of a plan, as their reconciles would."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.controllers.fleet.backlog import priority_of
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.turn import Contender, TooLarge, Turn, family_of, total_demand
from rmctl.controllers.fleet.view import claim_of
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.queue_messages import describe_queued
from rmctl.placement import Placed, PoolPolicy, Request
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref


class Waiting(NamedTuple):
    """`answer` is queued or unschedulable, as in `Preview`."""

    answer: str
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
    request: Request,
    policy: PoolPolicy,
    placed: Placed | None,
    job: Job | None,
) -> Waiting | None:
    """Return why the queue would hold the job back, or None if the placer's result stands."""
    current = () if job is None else reader.allocations(uid=job.uid)
    replaced = total_demand(map(claim_of, current), planned.view)
    inside = None if placed is None else placed.reservation
    match turn.check([request], planned.view, policy, fits=placed is not None, inside=inside, replaced=replaced):
        case QueueStatus() as status:
            return Waiting("queued", enqueue(planned, request.pool, turn, status, is_running=bool(current)))
        case TooLarge(message=message):
            return Waiting("unschedulable", message)
        case _:
            return None


def enqueue(planned: PlannedFleet, pool: str, turn: Turn, status: QueueStatus, *, is_running: bool) -> str:
    """Add the contender's nomination to the plan, and return what it would wait for.

    A contender that is still running with its old spec waits outside the queue, so nothing is held for it.
    """
    status = QueueStatus(limit=status.limit) if is_running else status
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
