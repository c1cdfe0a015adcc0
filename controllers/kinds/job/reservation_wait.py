"""Makes a job wait for its own reservation, so that the two do not take the same amount of capacity twice."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.controllers.kinds.job import ranks
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.scheduling.placement_requests import asks_of
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec
from rmctl.resources.labels import BUNDLE_LABEL
from rmctl.resources.names import JobKey, Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

RECHECK_SECONDS = 30.0
"""Nothing enqueues the job if the reservation's spec is changed so that it no longer applies."""


def wait_for_reservation(builder: DecisionBuilder) -> DecisionBuilder | None:
    """Return the decision for a job that must wait for its reservation, or None if it may be scheduled.

    A job that is restarting does not wait, so a new reservation cannot keep a service down. Nor does a member
    of a gang that is restarting, because the capacity that the other members retain could block the reservation.
    """
    job, now = builder.job, builder.now
    if not builder.view.unbooked or builder.ended_allocations or is_restarting(job.spec, builder.status):
        return None
    members = ranks.other_members(builder) if ranks.is_member(builder) else ()
    if any(member.status.owes_restart or member.status.node for member in members):
        return None
    reservation = find_awaited(builder.view.unbooked, job.spec, now)
    if reservation is None:
        return None
    ready = condition("Ready", False, "WaitingForReservation", f"is waiting for {reservation.ref} to be booked")
    waiting = builder.without_instance().with_status(phase="pending").blocked_by(ready.reason, str(reservation.ref))
    waiting = waiting.adding(enqueue=(reservation.ref,) if reservation.status.priority != job.spec.priority else ())
    return waiting.report(ready, next_reconcile=now + RECHECK_SECONDS)


def is_restarting(spec: JobSpec, status: JobStatus) -> bool:
    """Return True if the job is replacing an instance of its current run, such as one that crashed or was evicted."""
    is_numbered_per_run = spec.gang_size is None
    return status.owes_restart or (is_numbered_per_run and status.ever_ran and status.attempt > 1)


def find_awaited(unbooked: Iterable[Reservation], job: JobSpec, now: float) -> Reservation | None:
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


def _waiting_jobs(tx: Tx, reservation: Reservation) -> list[Ref]:
    bundle = reservation.holder_bundle
    jobs = resources.labelled(tx, "job", BUNDLE_LABEL, bundle, reservation.project) if bundle else ()
    return [job.ref for job in jobs if isinstance(job, Job) and job.blocker_for("WaitingForReservation")]


WATCH = Watches(
    Reservation, _waiting_jobs, on=("status", "removal"), when=lambda old, new: old.is_unbooked != new.is_unbooked
)
