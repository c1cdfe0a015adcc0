"""Lets the personal jobs in a database from before 0.4.0 keep the charge under which they were admitted."""

from __future__ import annotations

from contextlib import suppress

from rmctl.controllers.scheduling.charges import FORMER_CHARGE, requests_digest
from rmctl.controllers.scheduling.placement_requests import amounts_of, asks_of
from rmctl.placement import WHOLE
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.names import PERSONAL_PREFIX
from rmctl.store import listing, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt

PENDING = "formerCharges"
"""The key in the `meta` table with which the schema migration requests this step."""


def keep_former_charges(tx: Tx) -> None:
    """Mark the jobs of each bundle that would now be charged more, so that a limit cannot keep it from restarting."""
    if meta.find(tx, PENDING) is None:
        return
    jobs = []
    for ref in listing.list_refs(tx, "job"):
        with suppress(Corrupt):
            if ref.project.startswith(PERSONAL_PREFIX) and isinstance(job := resources.get(tx, ref), Job):
                jobs.append(job)
    bundles = {job.owner for job in jobs if job.spec.owner is not None and _costs_more(job.spec)}
    for job in jobs:
        if job.owner in bundles:
            resources.replace(tx, job, annotations={**job.annotations, FORMER_CHARGE: requests_digest(job.spec)})
    meta.remove(tx, PENDING)


def _costs_more(spec: JobSpec) -> bool:
    amounts, has_shares = amounts_of(spec), any(ask.units < WHOLE for ask in asks_of(spec))
    return spec.exclusive or has_shares or amounts.cores * 1000 > amounts.capacity_milli
