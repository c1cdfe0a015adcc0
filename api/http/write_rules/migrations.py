"""Validates user-created migrations and links them to their job."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rmctl.api.http.presenters.remedies import find_unfinished_migration
from rmctl.api.http.problems import conflict, invalid
from rmctl.api.http.write_rules.job_writes import running_job_problem
from rmctl.controllers.fleet.volumes.image_volumes import describe_move
from rmctl.controllers.fleet.volumes.lookup import list_neighbors
from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.awaited_steps import read_awaited
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, command
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER, Migration, MigrationSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref, job_display_name, job_key
from rmctl.resources.validation import FieldError
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


class SystemFields(NamedTuple):
    """Labels and finalizers that the server sets on a new resource."""

    labels: Mapping[str, str]
    finalizers: tuple[str, ...]


NO_FIELDS = SystemFields({}, ())


def system_fields(tx: Tx, ref: Ref, document: Document) -> SystemFields:
    """Return a new migration's system fields. Raises Problem if the job is missing or cannot move to the target."""
    spec = MigrationSpec.model_validate(document)
    key = job_key(spec.job)
    job = None if key is None else resources.by_name(tx, Job, key.wire, ref.project)
    if job is None:
        raise invalid(
            [
                FieldError(
                    "spec.job",
                    f'job "{spec.job}" not found in project {ref.project}',
                    command("get jobs", project=ref.project),
                )
            ],
            ref,
        )
    if job.spec.node_service:
        raise conflict(job.ref, f"cannot be moved from {job.spec.node}: {job.belongs_to} runs one job per node")
    if job.spec.tasks is not None:
        raise conflict(job.ref, "cannot be moved: it is an array", hint="rmctl cordon NODE   # its tasks finish first")
    if job.spec.gang_size is not None:
        hint = "wait for it to finish, or evict it with `rmctl drain NODE --force`"
        raise conflict(job.ref, "cannot be moved: it is a member of a gang, which is placed as a whole", hint=hint)
    errors = _target_errors(tx, job, spec.target_node_id)
    if errors:
        raise invalid(errors, ref)
    if not job.spec.active:
        raise conflict(job.ref, "cannot be moved while it is stopped", hint=command("start", Name(job.ref)))
    if not spec.force and (running := running_job_problem(job, "move", read_awaited(job, Reader(tx, 0.0)))):
        raise running
    if (other := find_unfinished_migration(tx, job)) is not None:
        hint = (
            f"{command('get', other.ref, '-w')}, or {command('migration abort', Name(other.ref), '--reason', 'TEXT')}"
        )
        raise conflict(job.ref, f"is already being moved by {other.ref}", hint=hint)
    return SystemFields({JOB_UID_LABEL: job.uid}, (MIGRATION_FINALIZER,))


def warn_of_left_behind(tx: Tx, migration: Migration) -> list[str]:
    """Name the data that the job and its co-located jobs do not take along."""
    key = job_key(migration.spec.job)
    job = None if key is None else resources.by_name(tx, Job, key.wire, migration.project)
    jobs = () if job is None else (job, *list_neighbors(job, Reader(tx, 0.0)))
    return [f"{job_display_name(each.name)} {text}" for each in jobs if (text := describe_move(each, Reader(tx, 0.0)))]


def _target_errors(tx: Tx, job: Job, target: str | None) -> list[FieldError]:
    if target is None:
        return []
    node = resources.by_name(tx, Node, target)
    if node is None:
        return [FieldError("spec.targetNodeId", f'node "{target}" not found', "rmctl get nodes")]
    if node.spec.pool != job.spec.pool:
        problem = f"{target} is in pool {node.spec.pool}, but the job is in pool {job.spec.pool}"
        return [FieldError("spec.targetNodeId", problem)]
    if target == job.status.node:
        return [FieldError("spec.targetNodeId", f"the job is already on {target}")]
    return []
