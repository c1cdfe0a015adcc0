"""`rmctl get`: one line for each resource, or whole documents for programs."""

from __future__ import annotations

from typing import Annotated

import typer

from rmctl.cli.client.fetching import fetch, fetch_all, fetch_summaries, served_kinds
from rmctl.cli.client.kinds import EVERYTHING
from rmctl.cli.client.projects import AllProjects, elsewhere, refuse_name, report_others
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target, targets
from rmctl.cli.errors import UsageProblem
from rmctl.cli.output.formats import FORMATS, emit, listed
from rmctl.cli.output.tables import print_table
from rmctl.cli.output.terminal import on_terminal, safe, say
from rmctl.cli.views.summary import Layout, Summary, not_ready, summarize_plainly
from rmctl.cli.views.wire import Document, namespace, project_and_name, title

EVENTS = ("events", "event", "ev")
MISSING = (2, 0.0, "")
"""Sorts resources without the value behind all others."""
RECORDS = ("effects", "effect", "queue", "runs", "run")
SERVERS = ("servers", "server")
"""A custom kind of this name goes first."""


def get(
    context: typer.Context,
    what: Annotated[
        list[str], typer.Argument(metavar="KIND [NAME]...", help="KIND[,KIND] [NAME]..., KIND/NAME or resources")
    ],
    all_projects: AllProjects = False,
    selector: Annotated[str, typer.Option("-l", "--selector", help="label selector, as in kubectl")] = "",
    fields: Annotated[
        str, typer.Option("--field-selector", help="metadata.name=NAME, metadata.key=KEY, or status.node=NODE for jobs")
    ] = "",
    watch: Annotated[bool, typer.Option("-w", "--watch", help="print every change until Ctrl-C")] = False,
    problems: Annotated[
        bool,
        typer.Option("--problems", help="only resources that are not ready, without those under way"),
    ] = False,
    everything: Annotated[
        bool, typer.Option("--all", help="finished migrations, drains, interruptions and reservations too")
    ] = False,
    sort_by: Annotated[str, typer.Option(metavar="PATH", help="a field, such as .metadata.creationTimestamp")] = "",
    no_headers: Annotated[bool, typer.Option("--no-headers", help="only the rows")] = False,
) -> int:
    """List resources: NAME, READY, REASON, AGE, WHERE, DETAIL.

    Every other command takes the names as they are printed. With -A, `-o name` leaves out the projects, as kubectl
    does; the table and `-o json` have them.
    """
    session: Session = context.obj
    form = session.output("wide", *FORMATS)
    if what[0].lower() in EVENTS:
        raise UsageProblem("events have a command of their own", hint=f"rmctl events {' '.join(what[1:])}".rstrip())
    if what[0].lower() in RECORDS:
        from rmctl.cli.commands.records import show_records

        return show_records(session, what, form, all_projects=all_projects)
    if what[0].lower() in SERVERS and not any(kind.plural == "servers" for kind in served_kinds(session)):
        from rmctl.cli.commands.server import list_servers

        if watch or selector or fields or sort_by or problems:
            raise UsageProblem("servers are not resources: only -o and --no-headers apply to them")
        return list_servers(session, what[1:], form, headers=not no_headers)
    wanted = _targets(session, what)
    query = {name: text for name, text in (("labelSelector", selector), ("fieldSelector", fields)) if text}
    named = any(target.name for target in wanted)
    if query and named:
        raise UsageProblem("a selector cannot be combined with a name")
    if all_projects:
        if named:
            raise refuse_name()
        wanted = [target._replace(project=ALL_PROJECTS) for target in wanted]
    projects = all_projects and any(target.kind.namespaced for target in wanted)
    agents = all(target.kind.has_agent for target in wanted)
    layout = Layout(wide=form == "wide", projects=projects, headers=not no_headers, agents=agents)
    if watch:
        from rmctl.cli.watch import watch_resources

        return watch_resources(session, wanted, query, form, layout, problems=problems, finished=named or everything)
    revision = ""
    if form in ("", "wide"):
        found = fetch_summaries(session, wanted, query, whole=bool(form or sort_by))
    else:
        documents, revision = _documents(session, wanted, query)
        found = list(map(summarize_plainly, documents))

    def select(summaries: list[Summary]) -> list[Summary]:
        return [
            summary
            for summary in summaries
            if (named or everything or not summary.is_finished) and (summary.is_problem or not problems)
        ]

    finished = sum(summary.is_finished for summary in found)
    found = select(found)
    if sort_by:
        found = _sorted(found, sort_by)
    if form in ("", "wide"):
        if found:
            _print(session, found, layout)
        else:
            say(_nothing(session, wanted, query, problems=problems, finished=finished))
        if on_terminal() and not (named or all_projects):
            others = [target._replace(project=ALL_PROJECTS) for target in wanted if target.kind.namespaced]
            report_others(len(select(fetch_summaries(session, others, {**query, **elsewhere(session, fields)}))))
        return 0
    documents = [summary.document for summary in found]
    single = documents and len(wanted) == 1 and wanted[0].name
    emit(documents[0] if single else listed(documents, revision=revision), form)
    return 0


def _targets(session: Session, what: list[str]) -> list[Target]:
    if what[0].lower() in EVERYTHING:
        if len(what) > 1:
            raise UsageProblem(f"{what[0]}: takes no names; write KIND NAME or KIND/NAME")
        return [Target(kind) for kind in served_kinds(session)]
    return targets(what, session.kind)


def _documents(session: Session, wanted: list[Target], query: dict[str, str]) -> tuple[list[Document], str]:
    """By target, then by name; and the revision of the last list."""
    found: list[Document] = []
    revision = ""
    for target in wanted:
        if target.name:
            found.append(fetch(session, target))
            continue
        items, revision = fetch_all(session, target.kind, query, target.project)
        found += sorted(items, key=project_and_name)
    return found, revision


def _sorted(found: list[Summary], path: str) -> list[Summary]:
    from rmctl.cli.output.jsonpath import values

    def key(summary: Summary) -> tuple[int, float, str]:
        value = next(iter(values(path.strip("{}"), summary.document)), None)
        if isinstance(value, int | float):
            return (0, float(value), "")
        return (1, 0.0, str(value)) if value is not None else MISSING

    if found and all(key(summary) == MISSING for summary in found):
        hint = "such as .metadata.creationTimestamp"
        raise UsageProblem(f'--sort-by "{path}": none of the resources has this field', hint=hint)
    return sorted(found, key=key)


def _print(session: Session, found: list[Summary], layout: Layout) -> None:
    now = session.now()
    rows = [layout.cells(summary, now) for summary in found]
    print_table(rows, layout.header if layout.headers else None, status=layout.ready_column)
    if on_terminal() and (bad := not_ready(found)):
        step = f"{len(bad)} not ready. Next: rmctl why {title(bad[0])}"
        say(session.scope_commands(step, namespace(bad[0])))


def _nothing(session: Session, wanted: list[Target], query: dict[str, str], *, problems: bool, finished: int) -> str:
    """`finished` is the number of resources that `--all` would show."""
    names = ", ".join(target.kind.plural for target in wanted) if len(wanted) < 4 else "resources"
    in_one = any(target.kind.namespaced and target.project != ALL_PROJECTS for target in wanted)
    inside = f" in project {session.project}" if in_one else ""
    more = f"; --all shows {finished} that {'is' if finished == 1 else 'are'} over" if finished and not problems else ""
    selectors = ",".join(query[name] for name in ("labelSelector", "fieldSelector") if query.get(name))
    matching = f" match {safe(selectors)}" if selectors else ""
    return f"no {names}{' with problems' if problems else ''}{matching}{inside}{more}"


def spares(context: typer.Context) -> int:
    """List how many spares each pool keeps ready. Same as `rmctl get spare-pools`."""
    return get(context, ["spare-pools"])


def queue(context: typer.Context) -> int:
    """List the queue of reconciles by due time. Same as `rmctl get queue`."""
    from rmctl.cli.commands.records import show_records

    session: Session = context.obj
    return show_records(session, ["queue"], session.output("wide", "json", "yaml", "jsonpath"))
