"""Lists resources as a table, or as full documents for scripts."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.cli.client.fetching import (
    fetch,
    fetch_all,
    fetch_summaries,
    has_custom_servers,
    mention_bundle,
    select_jobs_by_bundle,
    served_kinds,
)
from rmctl.cli.client.incidents import Explained, explain_problems
from rmctl.cli.client.kinds import ALL_KINDS_ALIASES, SERVERS, find_kind
from rmctl.cli.client.projects import all_projects_with_name_error, other_projects_query, report_other_projects
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import ALL_PROJECTS, Target, targets
from rmctl.cli.errors import UnknownKind, UsageError
from rmctl.cli.output.formats import FORMATS, as_list, emit
from rmctl.cli.output.tables import print_table
from rmctl.cli.output.terminal import on_terminal, print_info, safe
from rmctl.cli.views.summary import Layout, Summary, not_ready, summary_from_condition
from rmctl.cli.views.wire import Document, namespace, project_and_name, title
from rmctl.resources.names import label_problem

EVENTS = ("events", "event", "ev")
MAX_CAUSES = 5
MISSING = (2, 0.0, "")
"""Sort key that places resources without the field last."""
RECORDS = ("effects", "effect", "queue", "runs", "run")


def list_resources(
    session: Session,
    what: list[str],
    *,
    all_projects: bool = False,
    selector: str = "",
    fields: str = "",
    watch: bool = False,
    problems: bool = False,
    everything: bool = False,
    sort_by: str = "",
    no_headers: bool = False,
) -> int:
    """Run `rmctl get`, and return its exit code."""
    output_format = session.output("wide", *FORMATS)
    if what[0].lower() in EVENTS:
        raise UsageError("events are listed by a separate command", hint=session.command("events", *what[1:]))
    _mention_namesake(session, what, all_projects=all_projects)
    if what[0].lower() in RECORDS:
        from rmctl.cli.commands.records import show_records

        return show_records(session, what, output_format, all_projects=all_projects)
    if what[0].lower() in SERVERS and not has_custom_servers(session):
        from rmctl.cli.commands.members import list_servers

        if watch or selector or fields or sort_by:
            raise UsageError("servers are not resources: only -o, --problems and --no-headers apply to them")
        return list_servers(session, what[1:], output_format, headers=not no_headers, problems=problems)
    what, selector = select_jobs_by_bundle(session, what, selector, all_projects=all_projects)
    requested = _targets(session, what)
    query = {name: text for name, text in (("labelSelector", selector), ("fieldSelector", fields)) if text}
    named = any(target.name for target in requested)
    if named and (query or all_projects):
        raise UsageError("a selector cannot be combined with a name") if query else all_projects_with_name_error()
    if all_projects:
        requested = [target._replace(project=ALL_PROJECTS) for target in requested]
    projects = all_projects and any(target.kind.namespaced for target in requested)
    agents = all(target.kind.has_agent for target in requested)
    layout = Layout(wide=output_format == "wide", projects=projects, headers=not no_headers, agents=agents)
    if watch:
        from rmctl.cli.watch import watch_resources

        return watch_resources(
            session, requested, query, output_format, layout, problems=problems, finished=named or everything
        )
    revision = ""
    sent = (query | {"omitSettled": "true"}) if problems else query
    if output_format in ("", "wide"):
        results = fetch_summaries(session, requested, sent, full_objects=bool(output_format or sort_by))
        if not (query or problems or sort_by) and _is_workload(
            session, requested, wants_resources=everything or layout.wide
        ):
            from rmctl.cli.commands.workload import list_workload

            return list_workload(session, requested[0], results, ended=everything, headers=not no_headers)
    else:
        documents, revision = _documents(session, requested, sent)
        results = list(map(summary_from_condition, documents))

    def select(summaries: list[Summary]) -> list[Summary]:
        return [
            summary
            for summary in summaries
            if (named or everything or not summary.is_finished) and (not problems or summary.is_unready)
        ]

    finished = sum(summary.is_finished for summary in results)
    is_overview = not query and what[0].lower() in ALL_KINDS_ALIASES and (problems or output_format in ("", "wide"))
    results = select(results) + (_server_problems(session) if is_overview else [])
    if sort_by:
        results = _sorted(results, sort_by)
    if output_format in ("", "wide"):
        if results:
            _print(session, results, layout, by_cause=problems and not (sort_by or no_headers))
        else:
            print_info(_empty_list_message(session, requested, query, problems=problems, finished=finished))
        if on_terminal() and not (named or all_projects):
            other_targets = [target._replace(project=ALL_PROJECTS) for target in requested if target.kind.namespaced]
            report_other_projects(
                len(select(fetch_summaries(session, other_targets, {**sent, **other_projects_query(session, fields)})))
            )
        return 0
    documents = [summary.document for summary in results]
    single = documents and len(requested) == 1 and requested[0].name
    emit(documents[0] if single else as_list(documents, revision=revision), output_format)
    return 0


def _is_workload(session: Session, requested: list[Target], *, wants_resources: bool) -> bool:
    """Return True for the calendar, or if a member wants everyone's jobs. The role is known only after a request."""
    client = session.client
    if len(requested) != 1 or requested[0].project != ALL_PROJECTS:
        return False
    from rmctl.cli.commands.workload import ALL_JOBS, ALL_RESERVATIONS

    if client.server.knows_member:
        return requested[0] in (ALL_JOBS, ALL_RESERVATIONS)
    return requested[0] == ALL_RESERVATIONS and not (wants_resources or client.is_limited)


def _mention_namesake(session: Session, what: list[str], *, all_projects: bool) -> None:
    """Mention a bundle whose bare name does not refer to it, because a kind or another list has that name."""
    word = what[0]
    if len(what) > 1 or all_projects or label_problem(word):
        return
    is_list = word in (*RECORDS, *SERVERS, *ALL_KINDS_ALIASES)
    if is_list or find_kind(word) or find_kind(word, served_kinds(session)):
        mention_bundle(session, word)


def _server_problems(session: Session) -> list[Summary]:
    from rmctl.cli.client.members import server_problems

    return server_problems(session)


def _targets(session: Session, what: list[str]) -> list[Target]:
    if what[0].lower() in ALL_KINDS_ALIASES:
        if len(what) > 1:
            raise UsageError(f"{what[0]}: does not accept names; use KIND NAME or KIND/NAME")
        return [Target(kind) for kind in served_kinds(session)]
    try:
        return targets(what, session.kind)
    except UnknownKind as error:
        from rmctl.cli.client.name_lookup import as_bundles

        return as_bundles(session, what, error)


def _documents(session: Session, requested: list[Target], query: dict[str, str]) -> tuple[list[Document], str]:
    """Return the documents, ordered by target and then by name, and the revision of the last list."""
    documents: list[Document] = []
    revision = ""
    for target in requested:
        if target.name:
            documents.append(fetch(session, target))
            continue
        items, revision = fetch_all(session, target.kind, query, target.project)
        documents += sorted(items, key=project_and_name)
    return documents, revision


def _sorted(summaries: list[Summary], path: str) -> list[Summary]:
    from rmctl.cli.output.jsonpath import values

    def key(summary: Summary) -> tuple[int, float, str]:
        value = next(iter(values(path.strip("{}"), summary.document)), None)
        if isinstance(value, int | float):
            return (0, float(value), "")
        return (1, 0.0, str(value)) if value is not None else MISSING

    if summaries and all(key(summary) == MISSING for summary in summaries):
        hint = "use a field such as .metadata.creationTimestamp"
        raise UsageError(f'--sort-by "{path}": none of the resources has this field', hint=hint)
    return sorted(summaries, key=key)


def _print(session: Session, summaries: list[Summary], layout: Layout, *, by_cause: bool) -> None:
    summaries, causes, step = explain_problems(session, summaries) if by_cause else Explained(summaries)
    _print_causes([session.for_reader(cause) for cause in causes])
    now, layout = session.now(), layout.fitted_to(summaries)
    rows = [layout.cells(summary, now) for summary in summaries]
    print_table(rows, layout.header if layout.headers else None, status=layout.ready_column)
    if on_terminal() and (unready := not_ready(summaries)):
        why = session.scope_commands(step) or session.command("why", title(unready[0]), project=namespace(unready[0]))
        print_info(f"{len(unready)} not ready. Next: {why}")


def _print_causes(causes: Sequence[str]) -> None:
    """Print to standard error, so that standard output remains a table."""
    for cause in causes[:MAX_CAUSES]:
        print_info(cause)
    if (more := len(causes) - MAX_CAUSES) > 0:
        print_info(f"There {'is 1 more cause' if more == 1 else f'are {more} more causes'}.")
    if causes:
        print_info("")


def _empty_list_message(
    session: Session, requested: list[Target], query: dict[str, str], *, problems: bool, finished: int
) -> str:
    """Return the message for an empty list. `finished` is the number of resources that `--all` would add."""
    names = ", ".join(target.kind.plural for target in requested) if len(requested) < 4 else "resources"
    is_project_scoped = any(target.kind.namespaced and target.project != ALL_PROJECTS for target in requested)
    scope = f" in project {session.project}" if is_project_scoped else ""
    more = f"; use --all to include finished ones ({finished} hidden)" if finished and not problems else ""
    selectors = ",".join(query[name] for name in ("labelSelector", "fieldSelector") if query.get(name))
    matching = f" match {safe(selectors)}" if selectors else ""
    return f"no {names}{' with problems' if problems else ''}{matching}{scope}{more}"
