"""`rmctl describe` and `rmctl why`: the details of a resource, and the causes of its state."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch_all, fetch_summaries
from rmctl.cli.client.kinds import BUNDLE, DRAIN, INTERRUPTION, JOB, KINDS
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, named_targets
from rmctl.cli.commands.events import event_lines, events_of
from rmctl.cli.commands.records import effect_cells, run_cells
from rmctl.cli.errors import ServerRefused
from rmctl.cli.output.formats import emit, emit_json, emit_yaml
from rmctl.cli.output.tables import grid, lines
from rmctl.cli.output.terminal import out, out_lines, safe
from rmctl.cli.views import finalizers, moves, peers
from rmctl.cli.views.catalogs import catalog_sections
from rmctl.cli.views.details import details, file_rows, run_rows
from rmctl.cli.views.summary import Summary, first_line
from rmctl.cli.views.wire import Document, World, conditions, metadata, ready, spec, status, title
from rmctl.resources.durations import format_duration
from rmctl.resources.labels import uses_label
from rmctl.resources.records.event import CHRONICLE
from rmctl.resources.records.messages import shortened

BUNDLE_LABEL = "rmctl/bundle"
MOST_EVENTS = 20
MOST_EFFECTS = 10


def describe(
    context: typer.Context,
    what: Annotated[list[str], typer.Argument(metavar="KIND NAME", help="KIND NAME or KIND/NAME")],
    effective: Annotated[
        bool, typer.Option("--effective", help="the spec with its defaults, and the source of each value")
    ] = False,
) -> int:
    """Show the details, conditions, effects, children and events of a resource."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    for number, target in enumerate(named_targets(what, session.kind)):
        (summary,) = fetch_summaries(session, [target], {}, whole=True)
        if form:
            emit(_with_records(session, target, summary.document), form)
            continue
        if number:
            out()
        _print_resource(session, target, summary, effective=effective)
    return 0


def _with_records(session: Session, target: Target, document: Document) -> Document:
    """The document with its effects, runs, events and children, for programs."""
    children = [title(child) for child in _children(session, document)]
    runs = _runs(session, document)
    found = {
        "effects": _effects(session, document),
        **({"runs": runs} if runs else {}),
        "events": events_of(session, target, MOST_EVENTS),
    }
    users = _users(session, document)
    more = {**({"usedBy": users} if users else {}), **({"children": children} if children else {})}
    return {**document, **found, **more}


def _children(session: Session, document: Document) -> list[Document]:
    """The jobs of a bundle or of a node service; no other built-in kind has children."""
    if document.get("kind") not in (BUNDLE.name, "node-service"):
        return []
    name, project = str(metadata(document).get("name")), str(metadata(document).get("namespace") or session.project)
    project = project if document.get("kind") == BUNDLE.name else "default"
    found = fetch_all(session, JOB, {"labelSelector": f"{BUNDLE_LABEL}={name}"}, project).items
    return [child for child in found if spec(child).get("bundle") == name]


def _users(session: Session, document: Document) -> list[str]:
    """The jobs that use the address of this one, in its own bundle and in others."""
    if document.get("kind") != JOB.name:
        return []
    bundle, project = str(spec(document).get("bundle")), str(metadata(document).get("namespace") or session.project)
    selectors = (f"{BUNDLE_LABEL}={bundle}", f"{uses_label(bundle)}=true")
    found = [job for one in selectors for job in fetch_all(session, JOB, {"labelSelector": one}, project).items]
    return sorted(set(peers.users_of(document, found)))


def _effects(session: Session, document: Document) -> list[dict[str, Any]]:
    uid = str(metadata(document).get("uid", ""))
    found: list[dict[str, Any]] = session.client.get(paths.EFFECTS, {"uid": uid}).get("items", []) if uid else []
    return found


def _runs(session: Session, document: Document) -> list[dict[str, Any]]:
    """Workflow runs, which only custom kinds have."""
    uid = str(metadata(document).get("uid", ""))
    if not uid or document.get("kind") in {kind.name for kind in KINDS}:
        return []
    found: list[dict[str, Any]] = session.client.get(paths.RUNS, {"uid": uid}).get("items", [])
    return found


def _print_resource(session: Session, target: Target, summary: Summary, *, effective: bool) -> None:
    document, world = summary.document, World(session.now())
    out(safe(first_line(summary)))
    out()
    out_lines(grid(details(document, world)))
    _section("Labels", [f"{key}={value}" for key, value in sorted((metadata(document).get("labels") or {}).items())])
    if document.get("kind") == "node":
        _section("Jobs", [f"job/{name}" for name in status(document).get("jobs") or ()])
        _section("Jobs leave because of", lines(_leaving_cells(session, target)), safe_already=True)
    _section(
        "Jobs" if document.get("kind") == "drain" else "Phases", lines(_move_cells(document, world)), safe_already=True
    )
    for heading, rows in catalog_sections(document, world):
        _section(heading, rows, safe_already=True)
    _section("Files", lines(file_rows(document)), safe_already=True)
    _section("Uses the address of", lines(peers.used_jobs(document)), safe_already=True)
    _section("Its address is used by", [f"job/{name}" for name in _users(session, document)])
    _section("Runs", lines(run_rows(document)), safe_already=True)
    _section("Conditions", lines(_condition_cells(document, world)), safe_already=True)
    _section(
        "Effects",
        lines([effect_cells(effect, world) for effect in _effects(session, document)[:MOST_EFFECTS]]),
        safe_already=True,
    )
    _section("Runs", lines([run_cells(run, world) for run in _runs(session, document)]), safe_already=True)
    owner = next(iter(metadata(document).get("ownerReferences") or ()), None)
    if owner:
        out(safe(f"Owner       {owner.get('kind')}/{owner.get('name')}"))
    waits = finalizers.rows(document, world)
    _section("Waits for", lines(waits), safe_already=True)
    if not waits:
        _section("Children", lines([_child_cells(child) for child in _children(session, document)]), safe_already=True)
    if metadata(document).get("finalizers") and not waits:
        out(safe(f"Finalizers  {', '.join(metadata(document)['finalizers'])}"))
    recent = [event for event in events_of(session, target, 2 * MOST_EVENTS) if event.get("type") not in CHRONICLE]
    _section("Events (newest first)", event_lines(recent[:MOST_EVENTS], world), safe_already=True)
    if effective:
        from rmctl.cli.effective import effective_lines

        _section("Spec (with defaults and sources)", effective_lines(session, document), safe_already=True)
    if target.kind.namespaced or not session.client.is_limited:  # a limited token can only read nodes and pools
        out(safe(session.scope_commands(f"Next: {_next(document)}")))


def _section(heading: str, found: list[str], *, safe_already: bool = False) -> None:
    if found:
        out(heading)
        out_lines(f"  {line if safe_already else safe(line)}" for line in found)


def _move_cells(document: Document, world: World) -> list[tuple[str, ...]]:
    """The phases of a migration, or the jobs of a drain."""
    match document.get("kind"):
        case "migration":
            return moves.phases(document, world)
        case "drain":
            return list(moves.drained_jobs(document))
        case _:
            return []


def _leaving_cells(session: Session, node: Target) -> list[tuple[str, ...]]:
    """The interruption and the drain of a node. A server without these kinds has none."""
    found = []
    for kind in (INTERRUPTION, DRAIN):
        with suppress(ServerRefused):
            found += fetch_summaries(session, [Target(kind)], {"fieldSelector": f"metadata.name={node.name}"})
    return [(title(one.document), one.reason, one.detail) for one in found if not one.is_finished]


def _child_cells(child: Document) -> tuple[str, ...]:
    state = ready(child)
    return (title(child), state.status, state.reason, shortened(state.message))


def _condition_cells(document: Document, world: World) -> list[tuple[str, ...]]:
    cells = []
    for found in conditions(document):
        age = world.since(found.get("lastTransitionTime"))
        held = "-" if age is None else format_duration(int(age))
        words = (str(found.get(key) or "") for key in ("type", "status", "reason"))
        cells.append((*words, held, shortened(str(found.get("message") or ""))))
    return cells


def _next(document: Document) -> str:
    name, state = title(document), ready(document)
    deletion = finalizers.next_step(document)
    if deletion:
        return deletion
    move = moves.next_step(document)
    if move:
        return move
    if document.get("kind") == "job":
        short = name.removeprefix("job/")
        if status(document).get("lastExit") and state.status != "True" and state.reason != "RunMissed":
            return f"rmctl logs {short} --previous"
        if state.reason == "RunMissed" or (state.reason == "Scheduled" and status(document).get("schedule")):
            return f"rmctl restart {short}"
        if state.reason == "Dormant":
            return f"rmctl start {short}"
        if status(document).get("pid") and state.status == "True":
            return f"rmctl logs {short} -f"
    if document.get("kind") == "node" and spec(document).get("cordoned"):
        return f"rmctl uncordon {name.removeprefix('node/')}"
    return f"rmctl why {name}"


def why(
    context: typer.Context,
    what: Annotated[list[str], typer.Argument(metavar="KIND NAME", help="KIND NAME or KIND/NAME")],
) -> int:
    """Explain the current state of a resource. Every suggestion has been checked by the placer."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    for number, target in enumerate(named_targets(what, session.kind)):
        answer = session.client.get(f"{paths.item(target, target.project or session.project)}/why")
        if form:
            (emit_json if form == "json" else emit_yaml)(answer)
            continue
        if number:
            out()
        _print_reasons(session, answer)
    return 0


def _print_reasons(session: Session, answer: dict[str, Any]) -> None:
    out(safe(str(answer.get("sentence") or "")))
    for number, section in enumerate(answer.get("sections") or ()):
        if not number:
            out()
        out(safe(str(section.get("title", ""))))
        out_lines(f"  {session.scope_commands(line)}" for line in _rows(section.get("rows") or ()))
    for number, step in enumerate(_steps(answer.get("next"))):
        out(safe(f"{'Next: ' if not number else '      '}{session.scope_commands(step)}"))


def _rows(rows: Sequence[Any]) -> list[str]:
    """Aligns rows of cells; a row of plain text stays as it is."""
    texts = [[str(cell) for cell in row] if isinstance(row, list) else [str(row)] for row in rows]
    width = max((len(row) for row in texts), default=0)
    return [line.rstrip(" ") for line in lines([row + [" "] * (width - len(row)) for row in texts])]


def _steps(found: object) -> list[str]:
    if isinstance(found, str):
        return [found]
    return [str(step) for step in found] if isinstance(found, list) else []
