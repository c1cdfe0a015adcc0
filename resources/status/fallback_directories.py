"""Tells a job's owner that it ran outside the directory that it was submitted from."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.messages import abridged

if TYPE_CHECKING:  # the CLI does not load the models
    from rmctl.resources.kinds.job import Job

MAX_NAMED = 3


def describe_fallback(
    submit_dir: str | None,
    directories: Mapping[str, str],
    delete_at: float | None = None,
    keep_seconds: float | None = None,
) -> str:
    """Return a sentence without its subject. The times are the bundle's `deleteAt` and `deleteAfterSeconds`."""
    places = abridged([f"{node}:{path}" for node, path in sorted(directories.items())], MAX_NAMED)
    until = "its bundle is deleted"
    if delete_at is not None:
        until = rfc3339(float(int(delete_at)))
    elif keep_seconds is not None:
        until = f"{format_duration(keep_seconds)} after it has ended"
    return f"could not enter {submit_dir or 'its submitDir'}, so its files are in {places} until {until}"


def fallback_clause(job: Job) -> str:
    """Return a suffix for a Ready message, which is empty unless the job ran in another directory."""
    if not job.status.fallback_directories:
        return ""
    return f"; it {describe_fallback(job.spec.submit_dir, job.status.fallback_directories)}"
