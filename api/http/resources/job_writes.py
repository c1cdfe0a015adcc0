"""Rules for writes to a job, which users can only start, stop, restart and pause."""

from __future__ import annotations

from typing import Literal, NoReturn

from rmctl.api.http.problems import Problem, conflict, forbidden
from rmctl.api.http.resources.field_ownership import manifest_path
from rmctl.controllers.workloads.disruption import is_running_to_completion
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, job_display_name, job_key
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED

VERBS_MANAGER = "rmctl-verbs"
"""The field manager for the start, stop, restart and cordon commands."""
WRITABLE_JOB_FIELDS = frozenset(
    {("spec", "active"), ("spec", "restartedAt"), ("annotations", PAUSED), ("annotations",)}
)
WRITABLE_ARRAY_FIELDS = WRITABLE_JOB_FIELDS | {("spec", "retriedAt"), ("spec", "rerunAt")}


def reject_creation(_tx: Tx, ref: Ref, _spec: Document) -> NoReturn:
    key = job_key(ref.name)
    owner = f"bundle/{key.bundle}" if key else "its bundle"
    raise forbidden(ref, f"jobs can only be created by {owner}", hint="rmctl apply -f BUNDLE.yaml")


def check_update(job: Job, before: Document, after: Document) -> None:
    changed, is_array = merge.changed(before, after), job.spec.tasks is not None
    if forbidden_paths := changed - (WRITABLE_ARRAY_FIELDS if is_array else WRITABLE_JOB_FIELDS):
        path = manifest_path(min(forbidden_paths))
        message = f"belongs to {job.belongs_to}: only spec.active and spec.restartedAt can be changed, not {path}"
        raise forbidden(job.ref, message, hint=f"rmctl edit {job.belongs_to}")
    if ("spec", "restartedAt") not in changed or after["spec"].get("active") is False:
        return
    if is_array:
        hint = f"rmctl restart {job_display_name(job.name)} --failed"
        raise conflict(job.ref, "is an array, so a restart needs --failed or --all", hint=hint)
    if problem := running_job_problem(job, "restart"):
        raise problem


def reject_deletion(_tx: Tx, job: Job, _now: bool) -> NoReturn:
    name, owner = job_display_name(job.name), job.belongs_to
    raise forbidden(job.ref, f"belongs to {owner}", hint=f"rmctl stop {name}, or rmctl delete {owner}")


def running_job_problem(job: Job, verb: Literal["restart", "move"]) -> Problem | None:
    """Return a conflict if a restart or move would interrupt a run-to-completion job."""
    if not is_running_to_completion(job):
        return None
    name = job_display_name(job.name)
    message = f"has not completed yet, and a {verb} would interrupt it; wait, or run `rmctl stop {name} --now`"
    hint = f"rmctl logs {name} -f" if verb == "restart" else f"rmctl migrate {name} --force --reason TEXT   # evicts it"
    return conflict(job.ref, message, hint=hint)
