"""Per-request size limits, measured after job expansion and checked before validation."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rmctl.api.http.problems import Problem
from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.resources import canonical_json
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_entry import MAX_JOBS_PER_BUNDLE
from rmctl.resources.kinds.job_fields.tasks import MAX_SLOTS
from rmctl.resources.names import Ref

MAX_JOBS = 50_000
MAX_PLANNED_JOBS = 20_000
"""The job limit for requests that also preview each job's placement."""
MAX_JOB_MIB = 256
SMALL_DOCUMENTS = 32
SMALL_JOBS = 64
SMALL_BATCH_BYTES = 256 * 1024
SMALL_BODY_BYTES = 16 * 1024
"""A single-resource write with a larger body is rehearsed."""
SPLIT_HINT = "split the documents across several requests"


class Size(NamedTuple):
    """The size of an expanded request. `job_bytes` counts each job entry once for every job that it expands to.

    An array is stored as one job, but a plan also places the `further_slots` that its `count` asks for.
    """

    jobs: int
    job_bytes: int
    further_slots: int


def check(specs: Mapping[Ref, Document], *, planned: bool) -> Size:
    """Return the size of the expanded specs, or raise a 413 problem if it exceeds a limit.

    If `planned` is true, the lower job limit for placement previews applies.
    """
    size = measure(specs)
    limit = MAX_PLANNED_JOBS if planned else MAX_JOBS
    if size.jobs > limit:
        message = f"the request expands to {size.jobs:,} jobs; the limit for {'a plan' if planned else 'a request'}"
        raise Problem(413, "RequestEntityTooLarge", f"{message} is {limit:,}", hint=SPLIT_HINT)
    if planned and (placements := size.jobs + size.further_slots) > limit:
        message = f"the request expands to {placements:,} jobs and concurrent tasks; the limit for a plan is {limit:,}"
        raise Problem(413, "RequestEntityTooLarge", message, hint=f"{SPLIT_HINT}, or lower the arrays' count")
    if size.job_bytes > MAX_JOB_MIB * 1024**2:
        message = (
            f"the request expands to {size.job_bytes // 1024**2:,} MiB of job specs; the limit is {MAX_JOB_MIB} MiB"
        )
        raise Problem(413, "RequestEntityTooLarge", message, hint=SPLIT_HINT)
    return size


def needs_rehearsal(specs: Mapping[Ref, Document], size: Size, body_bytes: int) -> bool:
    """Return True if a write should first be rehearsed on a draft. Small writes are faster without this."""
    size_bytes = max(size.job_bytes, body_bytes)
    is_large = len(specs) > SMALL_DOCUMENTS or size.jobs > SMALL_JOBS or size_bytes > SMALL_BATCH_BYTES
    return is_large or any(hooks_of(ref.kind).always_rehearsed for ref in specs)


def measure(specs: Mapping[Ref, Document]) -> Size:
    entries = list(_entries(spec for ref, spec in specs.items() if ref.kind == "bundle"))
    return Size(
        sum(jobs for jobs, _ in entries),
        sum(jobs * canonical_json.size(entry) for jobs, entry in entries),
        sum(jobs * (_count(entry, MAX_SLOTS) - 1) for jobs, entry in entries if entry.get("tasks")),
    )


def _entries(bundles: Iterable[Document]) -> Iterator[tuple[int, Document]]:
    """Yield (job count, entry) pairs."""
    for spec in bundles:
        entries, replicas = spec.get("jobs"), 1 if spec.get("resiliencePolicy") is None else 2
        for entry in entries if isinstance(entries, list) else ():
            fields = entry if isinstance(entry, dict) else {}
            yield replicas * (1 if fields.get("tasks") else _count(fields, MAX_JOBS_PER_BUNDLE)), fields


def _count(entry: Document, maximum: int) -> int:
    """An invalid count is treated as 1, so that validation can report it."""
    count = entry.get("count")
    return int(count) if isinstance(count, int | float) and 1 <= count <= maximum else 1
