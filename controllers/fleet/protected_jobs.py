"""Finds the protection that keeps a controller from deleting a job."""

from __future__ import annotations

from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.protection import Protection, protection_of
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


def find_protection(tx: Tx, job: Job) -> Protection | None:
    """Return the protection of a job that has a process, even if its status does not show the protection yet."""
    if job.status.phase not in ("starting", "running"):
        return None
    annotated = map(protection_of, (job, *resources.ancestors(tx, job)[:1]))
    return job.status.protection or next((each for each in annotated if each and each.until > tx.now), None)
