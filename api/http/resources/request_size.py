"""Per-request size limits, measured after job expansion and checked before validation."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rmctl.api.http.problems import Problem
from rmctl.api.http.resources.hooks import hooks_of
from rmctl.resources import canonical_json
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_entry import MAX_JOBS_PER_BUNDLE
from rmctl.resources.names import Ref

MAX_JOBS = 50_000
MAX_PLANNED_JOBS = 20_000
"""The job limit for requests that also preview each job's placement."""
MAX_JOB_MIB = 256
SMALL_DOCUMENTS = 32
SMALL_JOBS = 64
SMALL_JOB_BYTES = 256 * 1024
SMALL_BODY_BYTES = 16 * 1024
"""A single-resource write with a larger body is rehearsed."""
SPLIT_HINT = "split the documents across several requests"


class Size(NamedTuple):
    """The size of an expanded request. `job_bytes` counts each job entry once for every job that it expands to."""

    jobs: int
    job_bytes: int


def check(specs: Mapping[Ref, Document], *, planned: bool) -> Size:
    """Return the size of the expanded specs, or raise a 413 problem if it exceeds a limit.

    If `planned` is true, the lower job limit for placement previews applies.
    """
    size = measure(specs)
    limit = MAX_PLANNED_JOBS if planned else MAX_JOBS
    if size.jobs > limit:
        message = f"the request expands to {size.jobs:,} jobs; the limit for {'a plan' if planned else 'a request'}"
        raise Problem(413, "RequestEntityTooLarge", f"{message} is {limit:,}", hint=SPLIT_HINT)
    if size.job_bytes > MAX_JOB_MIB * 1024**2:
        message = (
            f"the request expands to {size.job_bytes // 1024**2:,} MiB of job specs; the limit is {MAX_JOB_MIB} MiB"
        )
        raise Problem(413, "RequestEntityTooLarge", message, hint=SPLIT_HINT)
    return size


def needs_rehearsal(specs: Mapping[Ref, Document], size: Size) -> bool:
    """Return True if a write should first be rehearsed on a draft. Small writes are faster without this."""
    is_large = len(specs) > SMALL_DOCUMENTS or size.jobs > SMALL_JOBS or size.job_bytes > SMALL_JOB_BYTES
    return is_large or any(hooks_of(ref.kind).always_rehearsed for ref in specs)


def measure(specs: Mapping[Ref, Document]) -> Size:
    entries = list(_entries(spec for ref, spec in specs.items() if ref.kind == "bundle"))
    return Size(sum(jobs for jobs, _ in entries), sum(jobs * canonical_json.size(entry) for jobs, entry in entries))


def _entries(bundles: Iterable[Document]) -> Iterator[tuple[int, Document]]:
    """Yield (job count, entry) pairs. An invalid count is treated as 1, so that validation can report it."""
    for spec in bundles:
        entries, replicas = spec.get("jobs"), 1 if spec.get("resiliencePolicy") is None else 2
        for entry in entries if isinstance(entries, list) else ():
            fields = entry if isinstance(entry, dict) else {}
            count = None if fields.get("tasks") else fields.get("count")
            is_valid = isinstance(count, int | float) and 1 <= count <= MAX_JOBS_PER_BUNDLE
            yield replicas * (int(fields["count"]) if is_valid else 1), fields
