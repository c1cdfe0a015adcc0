"""`rmctl events`: lists the events of one resource or of all resources, newest first."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.kinds import NODE
from rmctl.cli.client.members import named_servers
from rmctl.cli.client.name_lookup import find_target
from rmctl.cli.client.outages import Outage
from rmctl.cli.client.projects import all_projects_with_name_error, report_other_projects
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target
from rmctl.cli.errors import UsageError
from rmctl.cli.output.formats import as_list, emit
from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import on_terminal, out_lines, print_info
from rmctl.cli.typer_app import AllProjects
from rmctl.cli.views.summary import ScopeMessage
from rmctl.cli.views.wire import ReferenceClock, integer, subject
from rmctl.resources.durations import format_duration
from rmctl.resources.records.event import LIFECYCLE_EVENTS
from rmctl.resources.records.messages import shortened

MIN_COLUMN_WIDTHS = (4, 7, 20)
"""Minimum column widths for lines that are printed one at a time."""
SERVER = Target(NODE._replace(name="server", plural="servers"), "server")
"""The subject of the events that are not about a resource."""
Event = dict[str, Any]


def events(
    context: typer.Context,
    what: Annotated[list[str] | None, typer.Argument(metavar="[KIND NAME]", help="same as --for")] = None,
    whose: Annotated[str, typer.Option("--for", metavar="KIND/NAME", help="show only this resource's events")] = "",
    all_projects: AllProjects = False,
    watch: Annotated[bool, typer.Option("-w", "--watch", help="print new events until Ctrl-C")] = False,
    limit: Annotated[
        int, typer.Option(min=1, max=10_000, show_default=False, help="maximum number of events [100]")
    ] = 100,
) -> int:
    """List events, newest first; with -w, newest last.

    On a terminal, routine writes and effects are left out. Pipe the output to see them all.
    """
    session: Session = context.obj
    output_format = session.output("json", "yaml", "jsonpath")
    words = [whose] if whose else what or []
    target = _find_subject(session, words) if words else None
    if target and all_projects:
        raise all_projects_with_name_error()
    project = ALL_PROJECTS if all_projects else ""
    if watch:
        return _print_new_events(session, target, limit, project)
    items = fetch_events(session, target, limit, project)
    if output_format:
        emit(as_list(items), output_format)
        return 0
    shown = [event for event in items if not _is_folded(event)] or items
    if shown:
        out_lines(
            event_lines(
                shown,
                ReferenceClock(session.now()),
                session.scope_message,
                show_resource=target is None,
                projects=all_projects,
            )
        )
    else:
        print_info(f"no events{f' for {target}' if target else ''}")
    if len(shown) < len(items):
        print_info(f"left out {len(items) - len(shown)} of {len(items)} events as routine; add `| cat` to see them")
    if on_terminal() and not (target or all_projects):
        own_projects = ("", session.project)
        report_other_projects(
            sum(
                event.get("project", "") not in own_projects
                for event in fetch_events(session, None, limit, ALL_PROJECTS)
            )
        )
    return 0


def _is_folded(event: Event) -> bool:
    return event.get("type") in LIFECYCLE_EVENTS and on_terminal()


def _find_subject(session: Session, words: Sequence[str]) -> Target:
    servers = named_servers(session, words)
    if servers == [SERVER.name]:
        return SERVER
    if servers:
        raise UsageError("all servers share one list of events", hint=session.command("events --for", SERVER))
    return find_target(session, words, may_be_absent=True)


def _print_new_events(session: Session, target: Target | None, limit: int, project: str) -> int:
    """Print the latest `limit` events, oldest first, then follow new and repeated events until interrupted."""
    for event in stream_events(session, target, limit=limit, project=project):
        if _is_folded(event):
            continue
        clock, projects = ReferenceClock(session.now()), project == ALL_PROJECTS
        out_lines(
            event_lines(
                [event],
                clock,
                session.scope_message,
                show_resource=target is None,
                projects=projects,
                min_widths=MIN_COLUMN_WIDTHS,
            )
        )
        sys.stdout.flush()
    return 0


def fetch_events(session: Session, target: Target | None, limit: int, project: str = "") -> list[Event]:
    """Fetch events, newest first. `project` defaults to the session's project."""
    items: list[Event] = session.client.get(paths.EVENTS, _query(session, target, limit, project)).get("items", [])
    return items


def newest_revision(session: Session) -> str:
    """Return the revision to pass to `stream_events` in order to receive only future events."""
    response = session.client.get(paths.EVENTS, _query(session, None, 1))
    return str(response["metadata"]["resourceVersion"])


def stream_events(
    session: Session,
    target: Target | None,
    *,
    limit: int = 100,
    after: str = "",
    report: bool = True,
    project: str = "",
) -> Iterator[Event]:
    """Yield the events after revision `after` (or the latest `limit` events), oldest first, then follow new ones.

    Reconnects if the server restarts, and reports the outage on stderr if `report` is true.
    """
    query = {**_query(session, target, limit, project), "watch": "1", **({"resourceVersion": after} if after else {})}
    outage = Outage(session, report=report)
    while True:
        with outage.tolerated():
            for line in session.client.stream(paths.EVENTS, query):
                outage.end()
                change = json.loads(line)
                event = change.get("object") or {}
                if change.get("type") == "ERROR":
                    query.pop("resourceVersion", None)
                    break
                query["resourceVersion"] = str((event.get("metadata") or {}).get("resourceVersion") or "")
                yield event


def _query(session: Session, target: Target | None, limit: int, project: str = "") -> dict[str, str]:
    if project == ALL_PROJECTS:
        return {"limit": str(limit)}
    if target == SERVER:
        return {"for": str(SERVER), "limit": str(limit)}
    query = {"project": project or session.project, "limit": str(limit)}
    if target is not None:
        query["for"] = f"{target.kind.name}/{target.name}"
        query["project"] = target.project or session.project
    return query


def event_lines(
    events: Sequence[Event],
    clock: ReferenceClock,
    scope: ScopeMessage,
    *,
    show_resource: bool = False,
    projects: bool = False,
    min_widths: Sequence[int] = (),
) -> list[str]:
    """Format events as rows: age, severity, type with repeat count, optionally project and resource, and message."""
    rows = [_cells(event, clock, scope, show_resource=show_resource) for event in events]
    if projects:
        rows = [(*row[:3], str(event.get("project") or "-"), *row[3:]) for event, row in zip(events, rows, strict=True)]
    return table_lines(rows, min_widths=min_widths)


def _cells(event: Event, clock: ReferenceClock, scope: ScopeMessage, *, show_resource: bool) -> tuple[str, ...]:
    leading = (clock.age(event.get("lastAt")), str(event.get("severity", "Normal")))
    resource = (subject(event),) if show_resource else ()
    return (
        *leading,
        f"{event.get('type', '')}{_repetitions(event, clock)}",
        *resource,
        scope(shortened(str(event.get("message", ""))), str(event.get("project") or "")),
    )


def _repetitions(event: Event, clock: ReferenceClock) -> str:
    count = integer(event.get("count"))
    if count < 2:
        return ""
    first = clock.since(event.get("firstAt"))
    return f" (×{count}, first {format_duration(int(first))} ago)" if first is not None else f" (×{count})"
