"""The verbs that inspect and repair a server and its store: audit, doctor, repair, metrics."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.diagnosis import Finding, agents, connections, database, machine, server_clock, stopped_server
from rmctl.cli.errors import ENVIRONMENT, FAILED, ServerRefused, Unreachable, UsageProblem
from rmctl.cli.output.formats import emit, emit_json
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, safe_lines, say
from rmctl.cli.typer_app import command_group

CAPACITY, VERIFY = "capacity", "verify"
app = command_group()


def audit(
    context: typer.Context,
    what: Annotated[str, typer.Argument(metavar="capacity|verify", help="the part to check")],
) -> int:
    """Check stored state for consistency, and against what nodes and clouds report.

    `capacity` adds up the claims on every node and compares them with the jobs that the nodes report, and the nodes
    with the machines that clouds list; machines that have ended or lost their node are put right. `verify` reads back
    the whole database: its structure, the checksum of every resource, and the change log; then it compares the rows
    with those that the server keeps in memory. Exits 1 if `verify` finds an error.
    """
    session: Session = context.obj
    form = session.output("json", "yaml")
    if what not in (CAPACITY, VERIFY):
        raise UsageProblem(f'"{safe(what)}": must be one of {CAPACITY}, {VERIFY}')
    answer = session.client.get(paths.AUDIT if what == CAPACITY else paths.RECORDS)
    findings = answer.get("findings") or []
    if form:
        emit(answer, form)
    elif findings:
        place = "NODE" if what == CAPACITY else "WHERE"
        out_lines(lines([("KIND", place, "MESSAGE"), *map(finding_cells, findings)]))
    elif what == CAPACITY:
        out("no differences")
    else:
        read = answer.get("read") or {}
        out(f"no errors in {read.get('resources')} resources and {read.get('changes')} changes")
    return FAILED if findings and what == VERIFY else 0


def finding_cells(finding: dict[str, Any]) -> tuple[str, ...]:
    """Kind, place and message of a finding."""
    where = finding.get("node") or finding.get("where") or "-"
    return (str(finding.get("kind", "")), str(where), str(finding.get("message", "")))


def doctor(
    context: typer.Context,
    bundle: Annotated[
        Path | None,
        typer.Option("--bundle", metavar="FILE", help="also write diagnostic data, without secrets, to a .tar.gz file"),
    ] = None,
    data: Annotated[
        Path | None, typer.Option(metavar="DIR", help="data folder to check while its server is stopped")
    ] = None,
) -> int:
    """Check the health of the server, its database and this machine. Exits 5 if a check fails."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    unavailable = ""
    try:
        facts: dict[str, Any] | None = session.client.get(f"{paths.ROOT}/diagnosis") if data is None else None
        unreachable = ""
    except Unreachable as error:
        facts, unreachable = None, error.message
    except ServerRefused as error:
        if error.reason != "ServiceUnavailable":
            raise
        facts, unavailable = None, error.message
    if unavailable:
        stored = [Finding("FAIL", "store", unavailable)]
    elif facts is None:
        stored = stopped_server(session, data, unreachable)
    else:
        stored = [*database(facts), *agents(facts), *connections(facts), server_clock(facts, session.now())]
    sections: dict[str, list[Finding]] = {"database": stored, "machine": machine(session, facts, data)}
    if bundle is not None:
        from rmctl.cli.debug_bundle import write

        write(session, bundle, facts, sections)
    if form:
        emit(
            {"facts": facts, **{name: [finding._asdict() for finding in found] for name, found in sections.items()}},
            form,
        )
    else:
        for name, found in sections.items():
            out(name)
            out_lines(f"  {line}" for line in lines([(one.state, one.what, one.told) for one in found]))
    if bundle is not None:
        say(f"{safe(str(bundle))} written, without secrets and the values of env, parameters, files and arguments")
    failed = any(one.state == "FAIL" for found in sections.values() for one in found)
    return ENVIRONMENT if failed else 0


@app.command("queue")
def queue(context: typer.Context) -> int:
    """Rebuild the work queue: reconcile every resource, drop entries of deleted ones."""
    session: Session = context.obj
    form = session.output("json")
    answer = session.client.send("POST", paths.REBUILD, {})
    if form:
        emit_json(answer)
    else:
        out(f"queue rebuilt: {answer.get('woken')} resources queued, {answer.get('dropped')} entries dropped")
    return 0


def metrics(context: typer.Context) -> int:
    """Print the server's metrics in Prometheus format, as served at /metrics."""
    session: Session = context.obj
    session.output()
    out(safe_lines(session.client.text(paths.METRICS)).rstrip("\n"))
    return 0
