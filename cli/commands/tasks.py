"""`rmctl tasks`: lists the tasks of an array."""

from __future__ import annotations

from typing import Annotated

import typer

from rmctl.cli.client.kinds import JOB
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.tasks import describe_result, task_pages
from rmctl.cli.commands.logs import find_job
from rmctl.cli.errors import UsageError
from rmctl.cli.output.formats import emit
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import out_lines, print_info
from rmctl.cli.views.wire import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.records.task_rows import LISTED_STATES, describe_counts, describe_parameters

COLUMNS = ("INDEX", "STATE", "ATTEMPT", "NODE", "TIME", "RESULT", "PARAMETERS")
TABLE_LIMIT = 100
MAX_PAGE_SIZE = 10_000


def tasks(
    context: typer.Context,
    job: Annotated[str, typer.Argument(metavar="JOB", help="BUNDLE/JOB, or BUNDLE if it has one job")],
    failed: Annotated[bool, typer.Option("--failed", help="same as --state failed")] = False,
    state: Annotated[str, typer.Option(metavar="|".join(LISTED_STATES), help="list only the tasks in this state")] = "",
    limit: Annotated[
        int | None,
        typer.Option(min=0, metavar="N", help="maximum number of tasks; 0 for all [default: 100, or all with -o]"),
    ] = None,
) -> int:
    """List the tasks of an array in index order, each with its latest attempt."""
    session: Session = context.obj
    output_format = session.output("json", "yaml", "jsonpath")
    if state and state not in LISTED_STATES:
        raise UsageError(f'--state "{state}": must be one of {", ".join(LISTED_STATES)}')
    if failed and state not in ("", "failed"):
        raise UsageError(f"--failed and --state {state} cannot be combined")
    if limit is None:
        limit = 0 if output_format else TABLE_LIMIT
    state = "failed" if failed else state
    listing = _fetch(session, Target(JOB, find_job(session, job, None).wire), state, limit)
    if output_format:
        emit(listing, output_format)
        return 0
    items, counts = listing["items"], listing["counts"]
    columns = len(COLUMNS) - (not any(task["parameters"] for task in items))
    if items:
        out_lines(table_lines([row[:columns] for row in (COLUMNS, *map(_cells, items))]))
    if listing["metadata"].get("continue"):
        print_info(f"showing the first {len(items)} of {counts[state or 'total']}; use --limit 0 to list all")
    print_info(describe_counts(counts))
    return 0


def _fetch(session: Session, job: Target, state: str, limit: int) -> Document:
    """Return one list of up to `limit` tasks, or of all tasks if it is 0."""
    items: list[Document] = []
    for page in task_pages(session, job, state, page_size=min(limit or MAX_PAGE_SIZE, MAX_PAGE_SIZE)):
        items += page["items"]
        if limit and len(items) > limit:
            return {**page, "metadata": {"continue": str(items[limit]["index"])}, "items": items[:limit]}
        if limit and len(items) == limit:
            break
    return {**page, "items": items}


def _cells(task: Document) -> tuple[str, ...]:
    return (
        str(task["index"]),
        task["state"],
        str(task["attempt"]),
        task.get("node", "-"),
        format_duration(task["ranSeconds"]) if "ranSeconds" in task else "-",
        describe_result(task) or "-",
        describe_parameters(task["parameters"]),
    )
