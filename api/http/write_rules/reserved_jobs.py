"""Checks a write to a bundle or job against the reservations that its jobs run in, or borrow from."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.api.http.problems import conflict
from rmctl.controllers.scheduling.loans import gives_way_at
from rmctl.resources.commands import Name, command
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.protection import protection_of
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource


def check_protection(tx: Tx, live: AnyResource, written: AnyResource) -> list[str]:
    """Raise a conflict if a new protection would outlast a loan. Return a warning if it outlasts a reservation."""
    protection = protection_of(written)
    if protection is None or protection == protection_of(live) or protection.until <= tx.now:
        return []
    warnings = []
    for job, allocation in _list_allocations(tx, live):
        if allocation.tenure == "borrowed" and allocation.inside is not None:
            raise conflict(live.ref, f"cannot be protected: {_describe_loan(allocation)}")
        if (at := gives_way_at(job.spec, allocation)) is not None and at < protection.until:
            latest = rfc3339(int(at))
            hint = command("protect", live.ref, "--until", latest) if int(at) > tx.now else ""
            raise conflict(live.ref, f"cannot be protected beyond {latest}: {_describe_loan(allocation)}", hint=hint)
        if (end := allocation.reserved_until) is not None and end < protection.until:
            outcome = "if other work needs the capacity then, the job is stopped despite its protection"
            warnings.append(f"the reservation of {job.ref} ends at {rfc3339(int(end))}; {outcome}")
    return list(dict.fromkeys(warnings))


def check_preemptible(tx: Tx, live: AnyResource, written: AnyResource) -> None:
    """Raise a conflict if the write removes `preemptible` from a job that is borrowing capacity."""
    if not isinstance(live, Bundle):
        return
    entries = {entry.job_name for entry in live.spec.jobs if entry.preemptible}
    entries &= {entry.job_name for entry in written.spec.jobs if not entry.preemptible}
    for job, allocation in _list_allocations(tx, live) if entries else ():
        if job.spec.entry in entries and allocation.tenure == "borrowed":
            hint = f"{command('stop', Name(job.ref), '--now')}   # ends its run, and with it the loan"
            raise conflict(live.ref, f"must stay preemptible: {_describe_loan(allocation)}", hint=hint)


def _list_allocations(tx: Tx, resource: AnyResource) -> Iterator[tuple[Job, Allocation]]:
    for job in (resource, *resources.children(tx, resource.uid)):
        if isinstance(job, Job):
            yield from ((job, allocation) for allocation in ledger.list_allocations(tx, uid=job.uid))


def _describe_loan(allocation: Allocation) -> str:
    if allocation.inside is not None:
        return f"{allocation.owner} is borrowing capacity on {allocation.node} from an active reservation"
    start = rfc3339(int(allocation.ends_at or 0))
    return f"{allocation.owner} is borrowing capacity on {allocation.node} that is reserved from {start}"
