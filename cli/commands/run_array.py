"""Arrays in `rmctl run`: their options, and their progress while the command is attached."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from itertools import islice

from rmctl.cli.client.fetching import fetch_jobs
from rmctl.cli.client.lifecycle import set_active
from rmctl.cli.client.one_offs import await_end, job_of, list_tasks
from rmctl.cli.client.outages import Deadline
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.tasks import describe_result
from rmctl.cli.errors import CliError, Stalled, UsageError
from rmctl.cli.manifests.one_off import Array
from rmctl.cli.output.progress import LiveProgress, open_progress
from rmctl.cli.output.terminal import out, print_info
from rmctl.cli.views.wire import Document, integer, ready, status
from rmctl.resources.records.task_rows import describe_counts, describe_parameters
from rmctl.resources.status.endings import has_completed

ARRAY = re.compile(r"(?:([0-9]{1,12})-([0-9]{1,12}))?(?:%([0-9]{1,12}))?", re.ASCII)
ARRAY_HINT = "for a list of values, use --param NAME=1,3,5"
BAR_WIDTH = 24
MAX_LISTED_FAILURES = 5


def parse_array(
    indexes: str, assignments: Sequence[str], retries: int | None, max_failures: int | None
) -> Array | None:
    """Parse the options of an array. Returns None for a single command. Raises UsageError."""
    match = ARRAY.fullmatch(indexes)
    if match is None or (indexes and not match[1] and not assignments):
        raise UsageError(f'--array "{indexes}": expected FIRST-LAST or FIRST-LAST%N, such as 1-500%16', hint=ARRAY_HINT)
    first, last, concurrency = (None if text is None else int(text) for text in match.groups())
    if concurrency == 0:
        raise UsageError(f'--array "{indexes}": the number of concurrent tasks must be at least 1')
    tasks: Document
    if first is not None and last is not None:
        if assignments:
            hint = "use --array %N to limit the number of concurrent tasks"
            raise UsageError(f"--array {indexes} cannot be combined with --param, which defines the tasks", hint=hint)
        if last < first:
            raise UsageError(f'--array "{indexes}": the last index must not be less than the first')
        tasks = {"first": first, "total": last - first + 1}
    elif assignments:
        tasks = {"matrix": _parse_matrix(assignments)}
    elif retries is not None:
        raise UsageError("--retries requires --array or --param", hint="to retry a single command, add --array 0-0")
    elif max_failures is not None:
        raise UsageError("--max-failures requires --array or --param")
    else:
        return None
    policy = {"retries": retries, "maxFailures": max_failures}
    return Array(tasks | {field: value for field, value in policy.items() if value is not None}, concurrency)


def _parse_matrix(assignments: Sequence[str]) -> dict[str, list[str]]:
    """The values stay strings, so that `1e-3` and `007` reach the command as typed."""
    matrix: dict[str, list[str]] = {}
    for assignment in assignments:
        name, _, values = assignment.partition("=")
        if not (name and values):
            raise UsageError(f'--param "{assignment}": must be NAME=VALUE,VALUE,…')
        if name in matrix:
            raise UsageError(f'--param "{assignment}": {name} is already set; separate its values with commas')
        matrix[name] = values.split(",")
    return matrix


def follow_array(session: Session, bundle: Target) -> int:
    """Show the array's progress until it ends. Raises CliError if a task failed, and Stalled if some cannot run."""
    encoding = sys.stderr.encoding  # the live view replaces the stream
    with open_progress() as progress:

        def report(job: Document) -> None:
            counts = status(job).get("tasks") or {}
            if status(job).get("phase") in ("pending", "running"):
                bar = f"{progress_bar(counts, encoding)}  " if isinstance(progress, LiveProgress) else ""
                waiting = "" if counts.get("running") else f"; {ready(job).message}"
                progress.update(str(bundle), f"{bar}{_totals(counts)}{waiting}")

        (job,) = await_end(session, bundle, Deadline(None), report)
    counts = status(job).get("tasks") or {}
    out(f"{bundle}  {_totals(counts)}")
    if has_completed(job):
        logs = session.command("logs", bundle.name, "--task", "INDEX")
        print_info(f"Next: {session.command('tasks', bundle.name)}, or {logs}")
        return 0
    verdict = status(job).get("verdict") or {}
    is_stopped_early = bool(counts.get("pending")) and verdict.get("reason") == "TasksFailed"
    if not counts.get("failed") or (counts.get("pending") and not is_stopped_early):
        raise Stalled(f"{bundle} {ready(job).message}", hint=session.command("why", bundle))
    for task in islice(list_tasks(session, bundle, "failed"), MAX_LISTED_FAILURES):
        label = f"task {task['index']} {describe_parameters(task.get('parameters') or {})}"
        print_info(f"{label.rstrip()}: {describe_result(task)}")
    retry = f"to retry them with the same command and files: {session.command('restart', bundle, '--failed')}"
    hint = f"{session.command('logs', bundle.name, '--failed')}; {retry}"
    problem = verdict["message"] if is_stopped_early else f"{counts['failed']} of {counts['total']} tasks failed"
    raise CliError(problem, hint=hint)


def stop_if_it_has_results(session: Session, bundle: Target) -> bool:
    """Stop an array in which a task has ended, so that it can be continued. Returns False if no task has ended."""
    jobs = fetch_jobs(session, bundle.name)  # it may not exist yet
    counts = (status(jobs[0]).get("tasks") if jobs else None) or {}
    ended = integer(counts.get("completed")) + integer(counts.get("failed"))
    if ended:
        set_active(session, [job_of(bundle)], active=False, now=True)
        print_info(f"{bundle} is stopped after {ended} of {counts['total']} tasks, and keeps their results")
        print_info(f"Next: {session.command('start', bundle.name)} to continue, or {session.command('delete', bundle)}")
    return ended > 0


def _totals(counts: Document) -> str:
    return describe_counts(counts) or "no tasks have started"


def progress_bar(counts: Document, encoding: str) -> str:
    """Draw the share of tasks that have ended. It is full only once all of them have."""
    ended, total = integer(counts.get("completed")) + integer(counts.get("failed")), integer(counts.get("total")) or 1
    filled, empty = "█░" if encoding.lower().startswith("utf") else "#-"
    return f"{(filled * (BAR_WIDTH * ended // total)).ljust(BAR_WIDTH, empty)} {100 * ended // total:3}%"
