"""Warns a user who has waited for a job that its results are not in the directory that it was submitted from."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from rmctl.cli.client.fetching import fetch, fetch_jobs
from rmctl.cli.client.kinds import BUNDLE, JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.errors import CliError, Stalled
from rmctl.cli.output.formats import label
from rmctl.cli.output.terminal import warn
from rmctl.cli.views.wire import parse_timestamp, spec, status
from rmctl.resources.names import PERSONAL_PREFIX
from rmctl.resources.status.fallback_directories import describe_fallback


@contextmanager
def warning_of_fallbacks(session: Session, targets: Sequence[Target]) -> Iterator[None]:
    """Warn after a wait, also if the job has failed, since the wrong directory is a likely cause."""
    try:
        yield
    except Stalled:
        _warn(session, targets)
        raise
    _warn(session, targets)


def _warn(session: Session, targets: Sequence[Target]) -> None:
    for target in targets:
        project = target.project or session.project
        if target.kind.name in (BUNDLE.name, JOB.name) and project.startswith(PERSONAL_PREFIX):
            with suppress(CliError):  # the result of the wait stands
                for text in _describe(session, target, project):
                    warn(text)


def _describe(session: Session, target: Target, project: str) -> Iterator[str]:
    if target.kind.name == JOB.name:
        jobs = [fetch(session, target)]
    else:
        jobs = fetch_jobs(session, target.name, project)
    for job in jobs:
        if directories := status(job).get("fallbackDirectories"):
            bundle = fetch(session, Target(BUNDLE, spec(job)["bundle"], project))
            retention = parse_timestamp(status(bundle).get("deleteAt")), spec(bundle).get("deleteAfterSeconds")
            yield f"{label(job)} {describe_fallback(spec(job).get('submitDir'), directories, *retention)}"
