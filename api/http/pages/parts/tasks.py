"""The progress bar and the failed tasks shown on an array's page."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.api.http.pages.parts.charts import WIDTH, Bar, Segment
from rmctl.api.http.pages.render import log_url
from rmctl.api.http.presenters.array import failed_tasks, failure_cells
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.task_rows import describe_counts
from rmctl.store import tasks
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

SEGMENT_KINDS = {"completed": "claimed", "failed": "failed", "running": "after", "pending": "free"}


class FailedTask(NamedTuple):
    href: str
    cells: tuple[str, ...]


class ArrayProgress(NamedTuple):
    """An array's totals as a bar, its first failed tasks, and the number of those that are not listed."""

    bar: Bar
    failed: tuple[FailedTask, ...]
    more_failed: int


def array_progress(tx: Tx, job: AnyResource, page: str) -> ArrayProgress | None:
    """Return None unless the resource is an array. `page` is the URL of its page."""
    if not isinstance(job, Job) or job.spec.tasks is None:
        return None
    total, counts = job.spec.tasks.size, tasks.get_counts(tx, job.uid)
    totals = {**counts._asdict(), "pending": counts.pending(total)}
    segments, x = [], 0.0
    for state, kind in SEGMENT_KINDS.items():
        if width := totals[state] / total * WIDTH:
            segments.append(Segment(kind, round(x, 1), round(width, 1), f"{totals[state]} {state}"))
            x += width
    log = log_url(page) + ("&" if "?" in page else "?")
    failed = tuple(FailedTask(f"{log}task={row.task}", failure_cells(job, row)) for row in failed_tasks(tx, job))
    return ArrayProgress(Bar(tuple(segments), describe_counts(totals)), failed, counts.failed - len(failed))
