"""`rmctl top`: the claimed capacity of nodes and pools, and the largest claims of jobs."""

from __future__ import annotations

from collections import defaultdict
from typing import Annotated, Any

import typer

from rmctl.cli.client.fetching import fetch_all
from rmctl.cli.client.kinds import JOB, NODE, POOL, find_kind
from rmctl.cli.client.projects import AllProjects, elsewhere, report_others
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS
from rmctl.cli.errors import UsageProblem
from rmctl.cli.output.formats import emit, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import on_terminal, out_lines, say
from rmctl.cli.views.summary import PROJECT
from rmctl.cli.views.wire import Document, integer, metadata, namespace, spec, status, title
from rmctl.resources.quantities import format_number, format_requirements

KINDS = (POOL, NODE, JOB)
NODES = ("NAME", "VCPU", "", "CORES", "MEMORY", "JOBS")
POOLS = ("NAME", "VCPU", "", "NODES", "WAITING")
JOBS = ("NAME", "VCPU", "ASKS", "NODE", "RESTARTS")


def top(
    context: typer.Context,
    what: Annotated[str, typer.Argument(metavar="nodes|pools|jobs", show_default=False, help="[nodes]")] = "nodes",
    all_projects: AllProjects = False,
    no_headers: Annotated[bool, typer.Option("--no-headers", help="only the rows")] = False,
) -> int:
    """Show claimed capacity, the fullest first. A claim is what a job requires, not what it uses."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    kind = find_kind(what, KINDS)
    if kind is None:
        raise UsageProblem(f'"{what}": expected nodes, pools or jobs')
    found = fetch_all(session, kind, project=ALL_PROJECTS if all_projects else "").items
    if form:
        emit(listed(found), form)
        return 0
    header, cells = {NODE.name: (NODES, _node), POOL.name: (POOLS, _pool), JOB.name: (JOBS, _job)}[kind.name]
    if kind is JOB:
        found = _placed(found)
    counts_own_jobs = kind is NODE and session.client.is_limited
    if counts_own_jobs:
        found = _with_visible_jobs(session, found)
    order = sorted(found, key=lambda item: (-_claimed(item), title(item)))
    rows = [cells(item) for item in order]
    if all_projects and kind.namespaced:
        header = (PROJECT, *header)
        rows = [(namespace(item), *row) for item, row in zip(order, rows, strict=True)]
    if rows:
        out_lines(lines(rows if no_headers else [header, *rows]))
    else:
        say(f"no {kind.plural}")
    if rows and counts_own_jobs:
        say("JOBS counts only the jobs in your projects; the other columns include all projects")
    if kind.namespaced and not all_projects and on_terminal():
        report_others(len(_placed(fetch_all(session, kind, elsewhere(session), ALL_PROJECTS).items)))
    return 0


def _with_visible_jobs(session: Session, nodes: list[Document]) -> list[Document]:
    """The server omits a node's job list for a limited token, so it is rebuilt from the token's own jobs."""
    jobs = defaultdict(list)
    for job in _placed(fetch_all(session, JOB, project=ALL_PROJECTS).items):
        jobs[status(job)["node"]].append(title(job))
    return [{**node, "status": {**status(node), "jobs": jobs[metadata(node)["name"]]}} for node in nodes]


def _placed(jobs: list[Document]) -> list[Document]:
    """Those that claim capacity."""
    return [job for job in jobs if status(job).get("node")]


def _claimed(item: Document) -> float:
    """The claimed share of a node or a pool; of a job, its vCPU."""
    match item.get("kind"):
        case "node":
            amount = _amount(item, "vcpu")
            return _number(amount.get("reserved")) / (_number(amount.get("cap")) or 1.0)
        case "pool":
            return _number(status(item).get("usedCapacityFraction"))
        case _:
            return _number((spec(item).get("requirements") or {}).get("requiredCapacity"))


def _node(item: Document) -> tuple[str, ...]:
    vcpu, cores, memory = (_amount(item, name) for name in ("vcpu", "cores", "memory"))
    return (
        str(metadata(item).get("name")),
        _of(vcpu),
        f"{_claimed(item):.0%}",
        _of(cores),
        f"{_of(memory)} MiB" if memory else "-",
        str(len(status(item).get("jobs") or ())),
    )


def _pool(item: Document) -> tuple[str, ...]:
    found = status(item)
    total, claimed = found.get("totalCapacity"), found.get("claimedCapacity")
    return (
        str(metadata(item).get("name")),
        f"{format_number(claimed)} of {format_number(total)}",
        f"{_claimed(item):.0%}",
        str(integer(found.get("nodeCount"))),
        str(integer(found.get("waitingJobs"))),
    )


def _job(item: Document) -> tuple[str, ...]:
    restarts = status(item).get("restarts") or {}
    return (
        title(item).removeprefix("job/"),
        format_number(_claimed(item)),
        format_requirements(spec(item).get("requirements") or {}),
        str(status(item).get("node")),
        str(integer(restarts.get("lastHour"))),
    )


def _amount(item: Document, name: str) -> dict[str, Any]:
    found = (status(item).get("capacity") or {}).get(name)
    return found if isinstance(found, dict) else {}


def _of(amount: dict[str, Any]) -> str:
    return f"{format_number(amount.get('reserved'))} of {format_number(amount.get('cap'))}" if amount else "-"


def _number(value: object) -> float:
    return float(value) if isinstance(value, int | float) and not isinstance(value, bool) else 0.0
