"""Who may write to a personal project, given that a write there runs code under its owner's Unix account."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import Denied
from rmctl.api.http.services import Caller
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.labels import SYSTEM
from rmctl.resources.names import Ref
from rmctl.resources.owners import PERSONAL_KINDS
from rmctl.resources.records.workload import TITLE_ANNOTATION
from rmctl.resources.resource import USER_ANNOTATION
from rmctl.store.resource_rows import AnyResource

OVERSIGHT = "others may only stop, cancel, requeue and delete its jobs, and change their priorities and time limits"


def denied(caller: Caller, action: str) -> Denied:
    return Denied(f'{caller.role} "{caller.name}" may not {action}')


def check_owner(caller: Caller, project: str, action: str) -> None:
    """Raise Denied if this is someone else's personal project. `action` completes the phrase "may not …"."""
    if caller.is_personal(project) and not caller.owns(project):
        raise denied(caller, f"{action} in the personal project {printable(project)}: {OVERSIGHT}")


def check_kind(caller: Caller, project: str, kind: str) -> None:
    """A migration is how an operator or a drain moves a job, so the job's owner must not be able to abort one."""
    if caller.is_personal(project) and (kind not in PERSONAL_KINDS or (kind == "migration" and caller.is_member)):
        rule = "a personal project holds only bundles, jobs, secrets and reservations"
        raise denied(caller, f"write a {kind} in {project}: {rule}")


def check_write(caller: Caller, ref: Ref, live: AnyResource | None, desired: Mapping[str, Any]) -> None:
    """Raise Denied unless the caller may store these fields, which have not been validated yet."""
    if not caller.is_personal(ref.project):
        return
    check_kind(caller, ref.project, ref.kind)
    annotations = _changed_keys({} if live is None else live.annotations, desired.get("annotations") or {})
    controls = {key for key in annotations if key.startswith(SYSTEM) and key != TITLE_ANNOTATION}
    if caller.is_member and controls:  # pausing or protecting a job would keep it from being preempted or drained
        raise denied(caller, f"change the annotation {min(controls)}: ask an operator")
    if ref.kind in ("migration", "reservation"):  # neither runs any code
        return
    if live is None or live.deleting:
        check_owner(caller, ref.project, f"create or restore {ref}")
    elif annotations - controls or live.labels != (desired.get("labels") or {}):
        check_owner(caller, ref.project, f"change the metadata of {ref}")
    elif not _is_oversight(live, desired.get("spec") or {}):
        check_owner(caller, ref.project, f"make this change to {ref}")


def _changed_keys(before: Mapping[str, str], after: Mapping[str, str]) -> set[str]:
    return {key for key in {*before, *after} - {USER_ANNOTATION} if before.get(key) != after.get(key)}


def _is_oversight(live: AnyResource, spec: Document) -> bool:
    if live.ref.kind == "job":
        stop = ("active", "restartedAt") if spec.get("active") is False else ()  # `rmctl stop --now` sets both
        return merge.same(without(spec, *stop), without(live.document, *stop))
    return merge.same(list(_work(spec)), list(_work(live.document)))


def _work(spec: Document) -> Iterator[object]:
    """Yield the parts of a bundle's spec, without its priority and time limits."""
    yield without(spec, "priority", "jobs")
    entries = spec.get("jobs")
    for entry in entries if isinstance(entries, list) else ():
        yield without(entry, "timeLimitSeconds") if isinstance(entry, dict) else entry
