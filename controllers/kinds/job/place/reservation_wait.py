"""Makes a job wait for its own reservation, so that the two do not take the same amount of capacity twice."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.transitions import to_pending
from rmctl.controllers.kinds.job.start import ranks
from rmctl.controllers.scheduling.placement_requests import asks_of
from rmctl.resources.kinds.job import JobSpec, JobStatus
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec
from rmctl.resources.names import JobKey


def wait_for_reservation(builder: DecisionBuilder) -> DecisionBuilder | None:
    """Return the decision for a job that must wait for its reservation, or None if it may be scheduled.

    A job that is restarting does not wait, so a new reservation cannot keep a service down. Nor does a member
    of a gang that is restarting, because the capacity that the other members retain could block the reservation.
    """
    job, now = builder.job, builder.now
    if not builder.view.unbooked or builder.ended_allocations or _is_restarting(job.spec, builder.status):
        return None
    members = ranks.other_members(builder) if ranks.is_member(builder) else ()
    if any(member.status.owes_restart or member.status.node for member in members):
        return None
    reservation = _find_awaited(builder.view.unbooked, job.spec, now)
    if reservation is None:
        return None
    waiting = builder.without_instance().transition(to_pending)
    waiting = waiting.blocked_by("WaitingForReservation", str(reservation.ref))
    waiting = waiting.adding(enqueue=(reservation.ref,) if reservation.status.priority != job.spec.priority else ())
    return waiting.holding("Reservation", f"is waiting for {reservation.ref} to be booked", reservation.ref)


def _is_restarting(spec: JobSpec, status: JobStatus) -> bool:
    """Return True if the job is replacing an instance of its current run, such as one that crashed or was evicted."""
    is_numbered_per_run = spec.gang_size is None
    return status.owes_restart or (is_numbered_per_run and status.ever_ran and status.attempt > 1)


def _find_awaited(unbooked: Iterable[Reservation], job: JobSpec, now: float) -> Reservation | None:
    """Return the first of these unbooked reservations that is due, is held for the job, and is of use to it.

    A cron job waits for none: its runs have start deadlines, and would all be missed if no booking ever came.
    """
    if job.schedule is not None:
        return None
    holders = (job.bundle, JobKey(job.bundle, job.role, job.job_name).display_name)
    due = (other for other in unbooked if other.spec.start is None or other.spec.start <= now)
    return next((other for other in due if other.spec.holder in holders and _is_useful(other.spec, job)), None)


def _is_useful(reservation: ReservationSpec, job: JobSpec) -> bool:
    """Return True if the reservation would hold any resource that the job needs."""
    amounts, needs = reservation.amounts, job.requirements
    return bool(
        reservation.lease
        or amounts.vcpu_milli
        or (amounts.memory_mib and needs.required_memory_mib)
        or (amounts.cores and needs.required_cores)
        or (reservation.devices and asks_of(job))
    )
