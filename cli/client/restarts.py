"""Chooses the spec fields that `rmctl restart` sets, which depend on its flags and on whether a job is an array."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import UsageError
from rmctl.cli.views.wire import Document, spec, status
from rmctl.resources.instants import rfc3339


def restart_requests(
    session: Session, targets: Sequence[Target], *, failed: bool, everything: bool
) -> dict[Target, Document]:
    """Return the spec change for each target. With `failed`, a job that has no failures is omitted.

    Raises UsageError, before anything is changed, if a target has an array but neither flag is set.
    """
    if failed and everything:
        raise UsageError("--failed and --all cannot be combined")
    now = rfc3339(session.now())
    requests = {}
    for target in targets:
        document = fetch(session, target)
        fields = _failed_fields(target, document) if failed else _fields(target, document, everything=everything)
        if fields:
            requests[target] = dict.fromkeys(fields, now)
    return requests


def _failed_fields(target: Target, document: Document) -> tuple[str, ...]:
    if target.kind.name == "node-service":
        raise UsageError(f"{target}: --failed applies only to bundles and jobs")
    if target.kind.name == "bundle":
        return ("retriedAt",)
    has_failed = status(document).get("phase") == "dropped"
    if spec(document).get("tasks"):
        return ("retriedAt",) if has_failed or (status(document).get("tasks") or {}).get("failed") else ()
    return ("restartedAt",) if has_failed else ()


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
