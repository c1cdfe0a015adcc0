"""A gang's members, the defaults for its jobs, and the settings that a gang cannot be combined with."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry


def gang_of(job: Job, siblings: Iterable[Job]) -> list[Job]:
    """Return the job, followed by the other members of its gang, if it has one."""
    others = (other for other in siblings if other.uid != job.uid and not other.deleting)
    return [job, *(other for other in others if job.spec.gang_size and other.spec.entry == job.spec.entry)]


def rerun_time(spec: JobSpec) -> float | None:
    """Return when `rmctl restart` last asked for the job to run again from the start."""
    return spec.restarted_at if spec.tasks is None else spec.rerun_at


def gang_fields(entry: JobEntry, merged: Document) -> Document:
    """Return the fields that `gang` sets in each member's spec.

    Containers default to the host's network, because ranks connect to each other on ports that they choose themselves.
    """
    if not entry.gang:
        return {}
    container = {"container": {"network": "host", **merged.get("container", {})}} if merged.get("image") else {}
    return {"gangSize": len(entry.members), **container}


def gang_conflicts(spec: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield (field, error) for each setting that would start, place or restart one member without the others."""
    if spec.gang_size is None:
        return
    if spec.tasks is not None:
        yield "tasks", "cannot be combined with gang"
    conflicts = {
        "a backup replica (resiliencePolicy)": spec.role == "backup",
        "schedule": spec.schedule is not None,
        "co-location (coLocateWith, sameNodeDefault)": bool(spec.co_locate_with),
        "restartOn: always": spec.restart_on == "always",
    }
    yield from (("gang", f"cannot be combined with {name}") for name, is_set in conflicts.items() if is_set)
