"""Rules for writes to a job, which users can only start, stop, restart, pause and protect."""

from __future__ import annotations

from typing import Literal, NoReturn

from rmctl.api.http.problems import Problem, conflict, forbidden
from rmctl.api.http.write_rules.field_ownership import manifest_path
from rmctl.controllers.messages import despite_protection
from rmctl.controllers.workloads.disruption.policy import is_running_to_completion
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, command, quoted
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.names import Ref, job_key
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED

VERBS_MANAGER = "rmctl-verbs"
"""The field manager for the start, stop, restart and cordon commands."""
WRITABLE_JOB_FIELDS = frozenset(
    {
        ("spec", "active"),
        ("spec", "restartedAt"),
        ("annotations", PAUSED),
        ("annotations", PROTECTED_UNTIL),
        ("annotations",),
    }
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
        raise forbidden(job.ref, message, hint=command("edit", job.belongs_to))
    if ("spec", "restartedAt") not in changed or after["spec"].get("active") is False:
        return
    if is_array:
        hint = command("restart", Name(job.ref), "--failed")
        raise conflict(job.ref, "is an array, so a restart needs --failed or --all", hint=hint)
    if problem := running_job_problem(job, "restart"):
        raise problem


def reject_deletion(_tx: Tx, job: Job, _now: bool) -> NoReturn:
    if job.spec.drill is not None:
        volume = Ref("volume", job.spec.drill.volume, job.project)
        raise forbidden(job.ref, f"belongs to a restore drill of {volume}", hint=command("volume abort", Name(volume)))
    owner = job.belongs_to
    stop = command("stop", Name(job.ref), "--now") + despite_protection(job)
    raise forbidden(job.ref, f"belongs to {owner}", hint=f"{stop}, or {command('delete', owner)}")


def running_job_problem(
    job: Job, verb: Literal["restart", "move"], awaited: frozenset[str] = frozenset()
) -> Problem | None:
    """Return a conflict if a restart or move would interrupt a run-to-completion job."""
    if not is_running_to_completion(job, awaited):
        return None
    stop = quoted("stop", Name(job.ref), "--now") + despite_protection(job)
    message = f"has not completed yet, and a {verb} would interrupt it; wait, or run {stop}"
    hint = (
        command("logs", Name(job.ref), "-f")
        if verb == "restart"
        else f"{command('migrate', Name(job.ref), '--force', '--reason', 'TEXT')}   # evicts it"
    )
    return conflict(job.ref, message, hint=hint)
