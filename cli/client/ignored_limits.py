"""Keeps the `cpus` and `pids_limit` that 0.3.0 ignored from taking effect when a compose file is applied again.

A stored job without a limit does not show whether its file had one. So the first apply lists the ignored values in an
annotation, and every value that is not listed there is new.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from typing import NamedTuple

from rmctl.cli.client.kinds import BUNDLE
from rmctl.cli.client.patching import patch_resource
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import CliError
from rmctl.cli.manifests.manifest import Manifest
from rmctl.cli.output.terminal import warn
from rmctl.cli.views.wire import Document, job_entries, metadata

ANNOTATION = "rmctl/ignored-limits"
"""Such as `web.cpuLimit=0.5,web.pidsLimit=8`. Empty if no limit is ignored."""
LIMIT_NAMES = {"cpuLimit": "cpus", "pidsLimit": "pids"}


class Limit(NamedTuple):
    job: str
    field: str
    value: float

    @property
    def key(self) -> str:
        return f"{self.job}.{self.field}"

    def __str__(self) -> str:
        return f"{self.key}={self.value}"


class LimitRecord(NamedTuple):
    """The value that a bundle's annotation must have once its compose file is applied."""

    bundle: str
    text: str


def omit_ignored_limits(bundle: Manifest, live: Document | None) -> LimitRecord | None:
    """Remove the ignored limits from the manifest, with a warning. Return None if the annotation is up to date."""
    if live is None:
        return LimitRecord(bundle.name, "")
    wanted = [limit for limit in _limits(bundle.document) if (limit.job, limit.field) in bundle.compose_limits]
    enforced, stored_jobs = {limit.key for limit in _limits(live)}, job_entries(live)
    recorded = (metadata(live).get("annotations") or {}).get(ANNOTATION)
    existing = {limit.key: limit for limit in wanted if limit.job in stored_jobs}
    if recorded is not None:
        # A value stays listed after it has changed, so that the old file is harmless again after an undo.
        ignored = [item for item in recorded.split(",") if item.partition("=")[0] in existing]
    elif enforced:  # the last apply converted limits, so it ignored none
        ignored = []
    else:
        ignored = list(map(str, existing.values()))
    omitted = (limit for limit in wanted if str(limit) in ignored and limit.key not in enforced)
    for job, limits in groupby(omitted, key=lambda limit: limit.job):
        _omit(bundle, job, list(limits))
    text = ",".join(ignored)
    return None if text == recorded else LimitRecord(bundle.name, text)


def _limits(bundle: Document) -> Iterator[Limit]:
    for job, entry in job_entries(bundle).items():
        container = entry.get("container") or {}
        yield from (Limit(job, field, container[field]) for field in LIMIT_NAMES if container.get(field))


def _omit(bundle: Manifest, job: str, limits: list[Limit]) -> None:
    entry = job_entries(bundle.document)[job]
    for limit in limits:
        del entry["container"][limit.field]
    if not entry["container"]:
        del entry["container"]
    names = " and ".join(LIMIT_NAMES[limit.field] for limit in limits)
    fields = ", ".join(f"{limit.field}: {limit.value}" for limit in limits)
    warn(
        f"{bundle.name}/{job}: the limit on {names} is not enforced, because the service was deployed without it; "
        f"to enforce it, which restarts the service, add `x-rmctl: {{container: {{{fields}}}}}` to the service"
    )


@contextmanager
def recording(session: Session, record: LimitRecord | None) -> Iterator[None]:
    """Write the annotation around an apply. It is a separate patch, so that an unchanged file stays `unchanged`.

    Ignored values are written first, because the apply may store another limit, which would suggest that there are
    none. An empty record is written last, when the bundle exists. Losing that one can only leave a limit unenforced.
    """
    if record is not None and record.text:
        _annotate(session, record)
    yield
    if record is not None and not record.text:
        try:
            _annotate(session, record)
        except CliError as error:
            warn(f"bundle/{record.bundle} was applied, but {ANNOTATION} was not set: {error.message}; apply it again")


def _annotate(session: Session, record: LimitRecord) -> None:
    patch_resource(session, Target(BUNDLE, record.bundle), {"metadata": {"annotations": {ANNOTATION: record.text}}})
