"""Checks a reservation against a member's limits, and a bundle against the reservations that are held for it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from rmctl.api.http.access.personal import denied
from rmctl.api.http.problems import invalid
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.references import References
from rmctl.api.http.write_rules.selector_keys import warn_of_unknown_keys
from rmctl.controllers.admission.gpu_selection import count_gpus
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.placement import Claim
from rmctl.placement.deadline import deadline
from rmctl.resources.durations import HOUR, format_duration
from rmctl.resources.instants import earliest, rfc3339
from rmctl.resources.intervals import overlap
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus, name_within, ref_within
from rmctl.resources.names import JobKey, Ref
from rmctl.resources.owners import personal_project
from rmctl.resources.quoting import quoted
from rmctl.resources.records.allocation import holder_names
from rmctl.resources.resource import ManagedResource, Spec
from rmctl.resources.validation import FieldError
from rmctl.store import resources
from rmctl.store.auth import api_tokens
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

MEMBER_FIELDS = frozenset(
    {"pool", "forProject", "sharedWith", "devices", "amounts", "start", "end", "durationSeconds", "gang"}
)
SETTING = "queue.memberReservations"


def check_write(
    tx: Tx,
    caller: Caller | None,
    ref: Ref,
    spec: Spec | None,
    live: ManagedResource[Any, Any] | None,
    lookups: References,
) -> list[str]:
    """Return the warnings for a new or changed spec. Raises Problem."""
    if isinstance(spec, BundleSpec):
        warnings = []
        for index, entry in enumerate(spec.jobs):
            if not (entry.reservation and lookups.is_submitted(ref_within(ref.project, entry.reservation))):
                warnings += _check_entry(tx, ref, spec, index, live)
            warnings += warn_of_unknown_keys(tx, spec.pool, entry.requirements.devices or ())
        return list(dict.fromkeys(warnings))
    if not isinstance(spec, ReservationSpec):
        return []
    before = live if isinstance(live, Reservation) else None
    after = Reservation(ref, "", 0, 0, spec, ReservationStatus() if before is None else before.status)
    others = [each for each in _list_current(tx, spec.pool) if each.project == ref.project and each.ref != ref]
    if caller is not None and caller.is_member:
        _check_start(caller, after, before, tx.now)
        for project in set(spec.shared_with).difference(() if before is None else before.spec.shared_with):
            if not caller.is_personal(project):
                raise denied(caller, f"share a reservation with project {project}, which is no member's")
        if before is None or not _is_within(after, before, tx.now):
            _check_member_limits(tx, caller, after, others)
    return [
        *_warn_of_second(after, others, tx.now),
        *warn_of_unknown_keys(tx, spec.pool, spec.devices),
        *_warn_of_unknown_members(tx, caller, after, before),
    ]


def _list_current(tx: Tx, pool: str) -> list[Reservation]:
    stored = (each for each in resources.list_all(tx, "reservation") if isinstance(each, Reservation))
    return [each for each in stored if each.spec.pool == pool and not (each.deleting or _has_expired(each))]


def _has_expired(reservation: Reservation) -> bool:
    return reservation.status.phase == "expired" and reservation.status.booked_generation == reservation.generation


def _check_start(caller: Caller, after: Reservation, before: Reservation | None, now: float) -> None:
    if before is not None and before.status.phase == "active" and after.window(now)[0] != before.window(now)[0]:
        raise denied(caller, f"change the start of {after.ref}, which has begun: delete it, and reserve again")


def _is_within(after: Reservation, before: Reservation, now: float) -> bool:
    """A member may shorten or share a reservation, even if an operator has granted more than the limits allow."""
    if _has_expired(before):
        return False
    free = {"shared_with", "end", "duration_seconds"}
    is_shorter = (after.window(now)[1] or math.inf) <= (before.window(now)[1] or math.inf)
    return is_shorter and after.spec.model_dump(exclude=free) == before.spec.model_dump(exclude=free)


def _check_member_limits(tx: Tx, caller: Caller, reservation: Reservation, others: Sequence[Reservation]) -> None:
    spec = reservation.spec
    pool = resources.by_name(tx, Pool, spec.pool)
    limits = None if pool is None or pool.spec.queue is None else pool.spec.queue.member_reservations
    if limits is None:
        raise denied(
            caller, f'reserve in pool "{spec.pool}": ask an operator to set its {SETTING}, or to reserve for you'
        )
    if fields := spec.model_dump(by_alias=True, exclude_defaults=True).keys() - MEMBER_FIELDS:
        raise denied(caller, f"set spec.{min(fields)} in a reservation: ask an operator")
    _check_member_size(tx, caller, spec)
    start, end = reservation.window(tx.now)
    if end is None or end - start > limits.max_duration_seconds:
        length = "without an end" if end is None else f"for {format_duration(end - start)}"
        longest = format_duration(limits.max_duration_seconds)
        raise denied(caller, f"reserve {length}: the pool's {SETTING}.maxDurationSeconds allows {longest}")
    if start - tx.now > limits.horizon_seconds:
        horizon = format_duration(limits.horizon_seconds)
        raise denied(
            caller, f"reserve from {rfc3339(start)}: the pool's {SETTING}.horizonSeconds allows {horizon} ahead"
        )
    hours = round(sum(_remaining_gpu_hours(tx, each) for each in others) + _requested_gpu_hours(reservation, tx.now), 2)
    if hours > limits.max_gpu_hours:
        maximum = f"the pool's {SETTING}.maxGpuHours allows {limits.max_gpu_hours:g}"
        raise denied(caller, f"have {hours:g} GPU-hours reserved in all: {maximum}")


def _check_member_size(tx: Tx, caller: Caller, spec: ReservationSpec) -> None:
    """More than the GPUs' share of a node would block its other GPUs, without costing any GPU-hours."""
    if not spec.gpus or spec.amounts.cores or any(ask.units or ask.device_class != "gpu" for ask in spec.devices):
        raise denied(caller, "make this reservation: members reserve whole GPUs, with only CPU and memory besides")
    nodes = [node.status for node in resources.list_all(tx, "node") if node.spec.pool == spec.pool and node.status.gpus]
    for resource, asked in (("vcpu", spec.amounts.vcpu_milli / 1000), ("memory", spec.amounts.memory_mib)):
        per_gpu = min((node.capacity[resource].cap / len(node.gpus) for node in nodes), default=0.0)
        share = per_gpu * spec.gpus / spec.size
        if asked > share:
            raise denied(
                caller, f"reserve {asked:g} of {resource}: the GPUs' share, which is the default, is {share:g}"
            )


def _remaining_gpu_hours(tx: Tx, reservation: Reservation) -> float:
    """A reservation whose new spec does not fit keeps its earlier booking, which may be larger."""
    if reservation.status.booked_generation == reservation.generation and not reservation.spec.lease:
        return _requested_gpu_hours(reservation, tx.now)
    members = ledger.list_allocations(tx, uid=reservation.uid)
    booked = sum(_gpu_hours(len(each.devices), each.starts_at or tx.now, each.ends_at, tx.now) for each in members)
    return max(booked, _requested_gpu_hours(reservation, tx.now))


def _requested_gpu_hours(reservation: Reservation, now: float) -> float:
    return _gpu_hours(reservation.spec.gpus, *reservation.window(now), now)


def _gpu_hours(gpus: int, start: float, end: float | None, now: float) -> float:
    if not gpus:
        return 0.0
    return gpus * max((end or math.inf) - max(start, now), 0.0) / HOUR


def _warn_of_second(reservation: Reservation, others: Sequence[Reservation], now: float) -> Iterator[str]:
    names = set(holder_names(reservation.holder))
    start, end = reservation.window(now)
    for other in others:
        if overlap(*other.window(now), start, end) and names.intersection(holder_names(other.holder)):
            yield f"{other.ref} has the same holder at that time, and a job cannot combine two reservations"
            return


def _warn_of_unknown_members(
    tx: Tx, caller: Caller | None, after: Reservation, before: Reservation | None
) -> Iterator[str]:
    """Go by credentials, because looking up an account can block on a directory service, and would stall all writes."""
    if caller is None or not caller.has_personal_projects:
        return
    known = {personal_project(grant.name) for grant in api_tokens.list_all(tx)}
    if before is not None:
        known.update((before.project, *before.spec.shared_with))
    for project in sorted({after.project, *after.spec.shared_with} - known):
        if caller.is_personal(project) and not caller.owns(project):
            yield f"project {quoted(project)} belongs to no member who has logged in; check the spelling of the account"


def _check_entry(tx: Tx, ref: Ref, spec: BundleSpec, index: int, live: ManagedResource[Any, Any] | None) -> list[str]:
    """Reject a newly named reservation that the job may not use, and warn of one that ends before its time limit."""
    entry = spec.jobs[index]
    if not (entry.reservation or entry.time_limit_seconds or entry.run_to_completion):
        return []
    jobs = [Ref("job", JobKey(ref.name, "primary", member).wire, ref.project) for member in entry.members]
    held = [each for each in _list_current(tx, spec.pool) if any(map(each.is_held_for, jobs))]
    if entry.reservation is None:
        usable = [each for each in held if count_gpus(entry.requirements) or not each.spec.gpus]
        latest = tx.now + (entry.time_limit_seconds or 0.0)
        usable = [each for each in usable if each.window(tx.now)[0] <= latest]
        if _is_final(entry):  # it stays out of a colleague's reservation that would stop it
            usable = [each for each in usable if each.project == ref.project]
    else:
        usable = [each for each in held if each.ref == ref_within(ref.project, entry.reservation)]
        was_named = live is not None and any(other.reservation == entry.reservation for other in live.spec.jobs)
        if not (usable or was_named):
            names = ", ".join(name_within(ref.project, each.ref) for each in held) or "none"
            problem = f'{quoted(entry.reservation)} is not held for this job in pool "{spec.pool}"; it can use {names}'
            raise invalid([FieldError(f"spec.jobs[{index}].reservation", problem)], ref)
    if live is not None or not usable:
        return []
    cuts = []
    bookings = [claim_of(booked) for each in held for booked in ledger.list_allocations(tx, uid=each.uid)]
    for reservation in _list_first_usable(usable, bookings, count_gpus(entry.requirements), tx.now):
        start, end = reservation.window(tx.now)
        if own := [booking for booking in bookings if booking.reservation == reservation.uid]:
            last = earliest(deadline(booking, bookings) for booking in own)
        else:
            last = end
        if end is None or last is None or last >= max(start, tx.now) + (entry.time_limit_seconds or math.inf):
            continue
        subject = f"{reservation.ref} ends" if last <= end else f"{reservation.ref} and what directly follows it end"
        cuts.append((last, subject))
    if not cuts:
        return []
    cut_at, subject = min(cuts)
    outcome = "if the job depends on it, and other work is booked or waiting for the node, it is stopped then"
    return [f"{subject} at {rfc3339(int(cut_at))}; {outcome}"]


def _list_first_usable(
    reservations: Sequence[Reservation], bookings: Sequence[Claim], gpus: float, now: float
) -> list[Reservation]:
    """Return the reservations that the job would enter: the first to begin, preferably confirmed and large enough."""
    confirmed = {booking.reservation for booking in bookings}

    def rank(each: Reservation) -> tuple[bool, bool, float]:
        return each.uid not in confirmed, 0 < each.spec.gpus < gpus, max(each.window(now)[0], now)

    best = min(map(rank, reservations))
    return [each for each in reservations if rank(each) == best]


def _is_final(entry: JobEntry) -> bool:
    return entry.requirements.on_runtime_failure == "drop" and not (entry.requeue or entry.preemptible)
