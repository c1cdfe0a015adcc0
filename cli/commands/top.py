"""`rmctl top`: shows the claimed capacity of nodes and pools, and the jobs with the largest claims."""

from __future__ import annotations

from collections import defaultdict
from typing import Annotated, Any

import typer

from rmctl.cli.client.fetching import fetch_all
from rmctl.cli.client.kinds import JOB, NODE, POOL, find_kind
from rmctl.cli.client.projects import other_projects_query, report_other_projects
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS
from rmctl.cli.errors import UsageError
from rmctl.cli.output.formats import as_list, emit
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import on_terminal, out_lines, print_info
from rmctl.cli.typer_app import AllProjects
from rmctl.cli.views.summary import PROJECT
from rmctl.cli.views.wire import Document, integer, metadata, namespace, spec, status, title
from rmctl.resources.quantities import format_number, format_requirements

KINDS = (POOL, NODE, JOB)
NODES = ("NAME", "VCPU", "", "CORES", "MEMORY", "JOBS")
POOLS = ("NAME", "VCPU", "", "NODES", "WAITING")
JOBS = ("NAME", "VCPU", "REQUESTS", "NODE", "RESTARTS")


def top(
    context: typer.Context,
    what: Annotated[str, typer.Argument(metavar="nodes|pools|jobs", show_default=False, help="[nodes]")] = "nodes",
    all_projects: AllProjects = False,
    no_headers: Annotated[bool, typer.Option("--no-headers", help="omit the header")] = False,
) -> int:
    """Show claimed capacity, highest first. A claim is what a job requests, not what it actually uses."""
    session: Session = context.obj
    output_format = session.output("json", "yaml")
    kind = find_kind(what, KINDS)
    if kind is None:
        raise UsageError(f'"{what}": expected nodes, pools or jobs')
    items = fetch_all(session, kind, project=ALL_PROJECTS if all_projects else "").items
    if output_format:
        emit(as_list(items), output_format)
        return 0
    header, cells = {NODE.name: (NODES, _node_cells), POOL.name: (POOLS, _pool_cells), JOB.name: (JOBS, _job_cells)}[
        kind.name
    ]
    if kind is JOB:
        items = _placed(items)
    counts_own_jobs = kind is NODE and session.client.is_limited
    if counts_own_jobs:
        items = _with_visible_jobs(session, items)
    ranked = sorted(items, key=lambda item: (-_claimed(item), title(item)))
    rows = [cells(item) for item in ranked]
    if all_projects and kind.namespaced:
        header = (PROJECT, *header)
        rows = [(namespace(item), *row) for item, row in zip(ranked, rows, strict=True)]
    if rows:
        out_lines(table_lines(rows if no_headers else [header, *rows]))
    else:
        print_info(f"no {kind.plural}")
    if rows and counts_own_jobs:
        print_info("JOBS counts only the jobs in your projects; the other columns include all projects")
    if kind.namespaced and not all_projects and on_terminal():
        report_other_projects(len(_placed(fetch_all(session, kind, other_projects_query(session), ALL_PROJECTS).items)))
    return 0


def _with_visible_jobs(session: Session, nodes: list[Document]) -> list[Document]:
    """Rebuild each node's job list from the visible jobs, because the server omits it for project-scoped tokens."""
    jobs = defaultdict(list)
    for job in _placed(fetch_all(session, JOB, project=ALL_PROJECTS).items):
        jobs[status(job)["node"]].append(title(job))
    return [{**node, "status": {**status(node), "jobs": jobs[metadata(node)["name"]]}} for node in nodes]


def _placed(jobs: list[Document]) -> list[Document]:
    """Return the jobs that have a node, and therefore claim capacity."""
    return [job for job in jobs if status(job).get("node")]


def _claimed(item: Document) -> float:
    """Return the fraction of a node or pool that is claimed, or the number of vCPUs that a job claims."""
    match item.get("kind"):
        case "node":
            amount = _amount(item, "vcpu")
            return _number(amount.get("reserved")) / (_number(amount.get("cap")) or 1.0)
        case "pool":
            return _number(status(item).get("usedCapacityFraction"))
        case _:
            return _number((spec(item).get("requirements") or {}).get("requiredCapacity"))


def _node_cells(item: Document) -> tuple[str, ...]:
    vcpu, cores, memory = (_amount(item, name) for name in ("vcpu", "cores", "memory"))
    return (
        str(metadata(item).get("name")),
        _format_usage(vcpu),
        f"{_claimed(item):.0%}",
        _format_usage(cores),
        f"{_format_usage(memory)} MiB" if memory else "-",
        str(len(status(item).get("jobs") or ())),
    )


def _pool_cells(item: Document) -> tuple[str, ...]:
    pool_status = status(item)
    total, claimed = pool_status.get("totalCapacity"), pool_status.get("claimedCapacity")
    return (
        str(metadata(item).get("name")),
        f"{format_number(claimed)} of {format_number(total)}",
        f"{_claimed(item):.0%}",
        str(integer(pool_status.get("nodeCount"))),
        str(integer(pool_status.get("waitingJobs"))),
    )


def _job_cells(item: Document) -> tuple[str, ...]:
    restarts = status(item).get("restarts") or {}
    return (
        title(item).removeprefix("job/"),
        format_number(_claimed(item)),
        format_requirements(spec(item).get("requirements") or {}),
        str(status(item).get("node")),
        str(integer(restarts.get("lastHour"))),
    )


def _amount(item: Document, name: str) -> dict[str, Any]:
    amount = (status(item).get("capacity") or {}).get(name)
    return amount if isinstance(amount, dict) else {}


def _format_usage(amount: dict[str, Any]) -> str:
    return f"{format_number(amount.get('reserved'))} of {format_number(amount.get('cap'))}" if amount else "-"


def _number(value: object) -> float:
    return float(value) if isinstance(value, int | float) and not isinstance(value, bool) else 0.0
