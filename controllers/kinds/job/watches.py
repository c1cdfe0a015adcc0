"""What enqueues a job, and which rows are removed with it."""

from __future__ import annotations

from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.names import Ref, job_key
from rmctl.store import nodes
from rmctl.store.capacity import move_slots
from rmctl.store.db.transaction import Tx


def _migrated_job(_tx: Tx, migration: Migration) -> list[Ref]:
    key = job_key(migration.spec.job)
    return [] if key is None else [Ref("job", key.wire, migration.project)]


def _drop_rows(tx: Tx, job: Job) -> None:
    nodes.drop_instances(tx, job.uid)
    move_slots.free(tx, job.uid)


JOB_WATCHES = (Watches(Migration, _migrated_job, on=("spec",)),)
JOB_HOOKS = Hooks(removal=_drop_rows)
