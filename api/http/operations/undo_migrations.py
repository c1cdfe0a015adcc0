"""Keeps an undo from running an older version of a step that other jobs await as `completed`, such as a migration.

The old program would meet the new schema, and either fail or drop what it does not know.
"""

from __future__ import annotations

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.awaited_steps import read_awaited_in
from rmctl.controllers.workloads.dependencies import progress_of
from rmctl.controllers.workloads.rollout.spec_fields import entries
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import job_display_name
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations


def find_kept_steps(tx: Tx, bundle: Bundle, target: int) -> dict[str, Document]:
    """Return each awaited entry in the newest version that has run without failing, if that is newer than `target`."""
    reader = Reader(tx, 0.0)
    if not (awaited := read_awaited_in(bundle, reader)):
        return {}
    documents = {generation.number: generation.document for generation in generations.of(tx, bundle.uid)}
    documents[bundle.generation] = bundle.document
    status, jobs, kept = bundle.status, reader.owned(Job, bundle.uid), {}
    for name in sorted(awaited):
        own = [job for job in jobs if job.spec.entry == name and job_display_name(job.name) not in status.held]
        if any(progress_of(job) in ("completed", "ready") or _is_under_way(job) for job in own):
            number = status.observed_generation
        elif status.rollout.cause is not None:
            number = status.rollout.cause.last_good.generation
        else:
            continue
        if number > target and (entry := entries("", documents.get(number, {})).get(name)) is not None:
            kept[name] = entry
    return kept


def _is_under_way(job: Job) -> bool:
    return progress_of(job) == "unready" and job.status.phase in ("starting", "running")
