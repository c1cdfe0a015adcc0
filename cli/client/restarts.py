"""Chooses the spec fields that `rmctl restart` sets, which depend on its flags and on whether a job is an array."""

from __future__ import annotations

from collections.abc import Mapping

from rmctl.cli.client.fetching import fetch_all
from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.waiting import BUNDLE_LABEL, stalled_condition
from rmctl.cli.errors import CliError, UsageError
from rmctl.cli.views.wire import Document, spec, status
from rmctl.resources.instants import rfc3339


def restart_requests(
    session: Session, documents: Mapping[Target, Document], *, failed: bool, everything: bool
) -> dict[Target, Document]:
    """Return the spec change for each target. With `failed`, a target that has no failures is omitted.

    Raises UsageError, before anything is changed, if a target has an array but neither flag is set.
    """
    now = rfc3339(session.now())
    requests = {}
    for target, document in documents.items():
        if failed:
            fields = _failed_fields(session, target, document)
        else:
            fields = _fields(target, document, everything=everything)
        if fields:
            requests[target] = dict.fromkeys(fields, now)
    return requests


def would_only_stop(job: Document, changes: Document) -> bool:
    """Return True if `rmctl stop` has left the job's process running, for which `restartedAt` means `stop --now`."""
    is_running = status(job).get("phase") in ("starting", "running")
    return "restartedAt" in changes and spec(job).get("active") is False and is_running


def list_idle_jobs(session: Session, target: Target) -> list[Document]:
    """Return a bundle's jobs if its restart is known to affect none: each is a cron job, is stopped, or has ended."""
    if target.kind.name != "bundle":
        return []
    try:
        jobs = fetch_all(session, JOB, {"labelSelector": f"{BUNDLE_LABEL}={target.name}"}, target.project).items
    except CliError:  # the restart itself has succeeded
        return []
    return jobs if all(map(_ignores_restart, jobs)) else []


def _ignores_restart(job: Document) -> bool:
    return bool(spec(job).get("schedule") or status(job).get("ended")) or status(job).get("phase") == "dormant"


def _failed_fields(session: Session, target: Target, document: Document) -> tuple[str, ...]:
    if target.kind.name == "node-service":
        raise UsageError(f"{target}: --failed applies only to bundles and jobs")
    if target.kind.name == "bundle":
        jobs = fetch_all(session, JOB, {"labelSelector": f"{BUNDLE_LABEL}={target.name}"}, target.project).items
        is_stuck = status(document).get("state") == "broken" or stalled_condition(document)
        return ("retriedAt",) if is_stuck or any(map(_has_failures, jobs)) else ()
    if not _has_failures(document):
        return ()
    return ("retriedAt",) if spec(document).get("tasks") else ("restartedAt",)


def _has_failures(job: Document) -> bool:
    if status(job).get("cancellation"):
        return False
    is_failed = status(job).get("phase") == "dropped" or bool(status(job).get("retry"))
    return is_failed or bool((status(job).get("tasks") or {}).get("failed"))


def _fields(target: Target, document: Document, *, everything: bool) -> tuple[str, ...]:
    is_bundle = target.kind.name == "bundle"
    if not any(job.get("tasks") for job in (spec(document).get("jobs", ()) if is_bundle else [spec(document)])):
        return ("restartedAt",)
    if not everything:
        raise UsageError(
            f"{target} {'has' if is_bundle else 'is'} an array: "
            "add --failed to retry its failed tasks, or --all to run all of them again"
        )
    return ("restartedAt", "rerunAt") if is_bundle else ("rerunAt",)
