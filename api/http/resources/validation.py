"""Rules for user writes: preconditions, immutable fields, system labels, jobs, deletions and unknown fields."""

from __future__ import annotations

import re
from collections.abc import Mapping
from copy import deepcopy
from typing import Any, Literal, NamedTuple

from rmctl.api.http.envelope import Submission
from rmctl.api.http.problems import Problem, conflict, forbidden, stale
from rmctl.api.http.queries import Validation
from rmctl.api.http.resources.field_ownership import manifest_path
from rmctl.controllers.workloads.disruption import is_running_to_completion
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document
from rmctl.resources.defaults import pool_of
from rmctl.resources.kinds.job import Job
from rmctl.resources.labels import SYSTEM
from rmctl.resources.names import Ref, job_display_name, job_key
from rmctl.resources.records.messages import abridged
from rmctl.resources.registry import BY_NAME, KINDS
from rmctl.resources.resource import Spec
from rmctl.resources.validation import FieldError, Invalid, parse
from rmctl.resources.wire import to_wire
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.pauses import PAUSED
from rmctl.store.resource_rows import AnyResource

IMMUTABLE: Mapping[str, tuple[str, ...]] = {
    "node": ("pool",),
    "migration": ("job", "strategy", "targetNodeId", "overrideReservation", "force"),
}
VERBS_MANAGER = "rmctl-verbs"
"""The field manager for the start, stop, restart and cordon commands."""
WRITABLE_JOB_FIELDS = frozenset(
    {("spec", "active"), ("spec", "restartedAt"), ("annotations", PAUSED), ("annotations",)}
)
WRITABLE_ARRAY_FIELDS = WRITABLE_JOB_FIELDS | {("spec", "retriedAt"), ("spec", "rerunAt")}
MAX_USERS = 3
"""The maximum number of dependents named in a deletion error. The rest are only counted."""
UNCONDITIONAL_WRITE_HINT = "to write it anyway, remove metadata.uid and metadata.resourceVersion from the document"
PATH_SEGMENT = re.compile(r"\.?([^.\[\]]+)|\[(\d+)\]")


class CheckedSpec(NamedTuple):
    """The spec to store. `parsed` is None if there are errors."""

    document: Document
    parsed: Spec | None
    errors: list[FieldError]
    warnings: list[str]


def check_preconditions(live: AnyResource | None, submission: Submission) -> None:
    """Raise a conflict if the submission's uid or resource version does not match the live resource."""
    ref = submission.ref
    if submission.uid and live is None:
        raise conflict(ref, f"no longer exists (have uid {submission.uid})", hint=UNCONDITIONAL_WRITE_HINT)
    if submission.uid and live is not None and submission.uid != live.uid:
        message = f"has been deleted and recreated (have uid {submission.uid}, now {live.uid})"
        raise conflict(ref, message, hint=UNCONDITIONAL_WRITE_HINT)
    version = submission.resource_version
    if version is not None and (live is None or version != live.resource_version):
        raise stale(ref, version, None if live is None else live.resource_version, hint=UNCONDITIONAL_WRITE_HINT)


def ignored_fields(live: AnyResource | None, submission: Submission) -> list[str]:
    """Return a warning for each server-managed field that the client tried to change."""
    if not submission.sent:
        return []
    current: Document = to_wire(live) if live is not None else {"metadata": {}}
    warnings = []
    for key, value in submission.sent.items():
        if value != (current.get("status") if key == "status" else current["metadata"].get(key)):
            path = "status" if key == "status" else f"metadata.{key}"
            warnings.append(f"{path} is set by the server; the submitted value was ignored")
    return warnings


def immutable_errors(live: AnyResource, spec: Mapping[str, Any]) -> list[FieldError]:
    return [
        FieldError(f"spec.{name}", "field is immutable")
        for name in IMMUTABLE.get(live.ref.kind, ())
        if not merge.same(live.document.get(name), spec.get(name))
    ]


def system_label_errors(live: AnyResource | None, labels: Mapping[str, str]) -> list[FieldError]:
    """Return errors for new or changed `rmctl/` labels. A client may send the current values back unchanged."""
    current = live.labels if live is not None else {}
    return [
        _system_label_error(key)
        for key, value in labels.items()
        if key.startswith(SYSTEM) and current.get(key) != value
    ]


def removed_system_label_errors(live: AnyResource, labels: Mapping[str, str]) -> list[FieldError]:
    return [_system_label_error(key) for key in live.labels if key.startswith(SYSTEM) and key not in labels]


def _system_label_error(key: str) -> FieldError:
    return FieldError(f"metadata.labels.{key}", "the rmctl/ prefix is reserved for system labels")


def job_write_problem(live: AnyResource | None, ref: Ref, before: Document, after: Document) -> Problem | None:
    """Return why a write to a job is rejected. Users can only start, stop, restart and pause a job."""
    key = job_key(ref.name)
    owner = live.belongs_to if isinstance(live, Job) else f"bundle/{key.bundle}" if key else "its bundle"
    if live is None:
        return forbidden(ref, f"jobs can only be created by {owner}", hint="rmctl apply -f BUNDLE.yaml")
    is_array = isinstance(live, Job) and live.spec.tasks is not None
    forbidden_paths = sorted(
        merge.changed(before, after) - (WRITABLE_ARRAY_FIELDS if is_array else WRITABLE_JOB_FIELDS)
    )
    if forbidden_paths:
        path = manifest_path(forbidden_paths[0])
        return forbidden(
            ref,
            f"belongs to {owner}: only spec.active and spec.restartedAt can be changed, not {path}",
            hint=f"rmctl edit {owner}",
        )
    restarted = ("spec", "restartedAt") in merge.changed(before, after) and after["spec"].get("active") is not False
    if restarted and is_array:
        name = job_display_name(ref.name)
        return conflict(ref, "is an array, so a restart needs --failed or --all", hint=f"rmctl restart {name} --failed")
    return running_job_problem(live, "restart") if restarted and isinstance(live, Job) else None


def running_job_problem(job: Job, verb: Literal["restart", "move"]) -> Problem | None:
    """Return a conflict if a restart or move would interrupt a run-to-completion job."""
    if not is_running_to_completion(job):
        return None
    name = job_display_name(job.name)
    message = f"has not completed yet, and a {verb} would interrupt it; wait, or run `rmctl stop {name} --now`"
    hint = f"rmctl logs {name} -f" if verb == "restart" else f"rmctl migrate {name} --force --reason TEXT   # evicts it"
    return conflict(job.ref, message, hint=hint)


def check_deletion(tx: Tx, live: AnyResource, *, now: bool = False) -> None:
    """Raise Problem if the resource is still in use, or if it is a job, which can only be deleted through its owner.

    A cloud node's jobs are moved before it is terminated, so they block its deletion only if `now` is true.
    """
    if isinstance(live, Job):
        name, owner = job_display_name(live.name), live.belongs_to
        raise forbidden(live.ref, f"belongs to {owner}", hint=f"rmctl stop {name}, or rmctl delete {owner}")
    users = _users(tx, live)
    is_cloud_node = live.ref.kind == "node" and live.spec.provider != "agent"
    if is_cloud_node and not now:
        users = [user for user in users if not user.startswith("job/")]
    if users:
        hint = ""
        if live.ref.kind == "node" and any(user.startswith("job/") for user in users):
            hint = f"rmctl delete {live.ref}" if is_cloud_node and now else f"rmctl drain {live.name}"
        raise conflict(live.ref, f"is in use by {abridged(users, MAX_USERS)}", hint=hint)


def _users(tx: Tx, live: AnyResource) -> list[str]:
    match live.ref.kind:
        case "pool":
            return _users_of_pool(tx, live.name)
        case "node":
            claims = (claim for claim in ledger.list_allocations(tx, node=live.name) if not claim.service)
            return sorted({str(claim.owner) for claim in claims})
        case _:
            return []


def _users_of_pool(tx: Tx, pool: str) -> list[str]:
    users = []
    for kind in KINDS:
        if "pool" not in kind.spec.model_fields or kind.name == "job":
            continue
        for resource in resources.list_all(tx, kind.name):
            policy = resource.document.get("resiliencePolicy") or {}
            if pool in (pool_of(kind.name, resource.document), policy.get("pool")):
                users.append(str(resource.ref))
    return users


def check_spec(kind: str, spec: Document, validation: Validation, *, new: bool = True) -> CheckedSpec:
    """Validate a spec's fields. Unknown fields are errors under Strict, and are dropped otherwise.

    Stored resources may use the model's Python field names, such as `job_name`. New resources may not.
    """
    model = BY_NAME[kind].spec
    try:
        parsed = parse(model, spec, by_name=not new)
    except Invalid as invalid:
        errors = list(invalid.errors)
    else:
        document = merge.without_nulls(spec)  # a null would count as an explicitly set field
        return CheckedSpec(document, parsed if document == spec else model.model_validate(document), [], [])
    unknown = [error for error in errors if error.unknown]
    if validation == "Strict" or not unknown:
        return CheckedSpec(spec, None, errors, [])
    spec = deepcopy(spec)
    for error in unknown:
        _remove(spec, _steps(error.path.removeprefix("spec")))
    warnings = [error.message for error in unknown] if validation == "Warn" else []
    return check_spec(kind, spec, "Strict", new=new)._replace(warnings=warnings)


def _steps(path: str) -> list[str | int]:
    return [int(step[2]) if step[2] else step[1] for step in PATH_SEGMENT.finditer(path)]


def _remove(value: Any, steps: list[str | int]) -> None:
    head, *rest = steps
    if isinstance(value, dict) and head in value:
        if rest:
            _remove(value[head], rest)
        else:
            del value[head]
    elif isinstance(value, list) and isinstance(head, int) and head < len(value) and rest:
        _remove(value[head], rest)
