"""`rmctl apply`, `rmctl diff` and `rmctl plan`: send the documents of files, or show what that would change."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Sequence
from shlex import quote
from typing import Annotated, Any

import typer

from rmctl.cli import messages
from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, jobs
from rmctl.cli.client.undoing import await_guards, created_lines, item_name
from rmctl.cli.client.waiting import DEFAULT_TIMEOUT, await_ready
from rmctl.cli.errors import (
    FOUND_DIFFERENCES,
    NO_PLACE,
    USAGE,
    BadManifest,
    ServerRefused,
    Stalled,
    TimedOut,
    UsageProblem,
)
from rmctl.cli.manifests.documents import Manifest, load, located
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say, tint, warn
from rmctl.cli.reporting import restore_keys
from rmctl.cli.views.changes import change_lines, interrupted_lines, kept_lines
from rmctl.cli.views.editable import as_yaml, editable
from rmctl.cli.views.previews import preview_lines, purchase_lines
from rmctl.cli.views.wire import Document, title
from rmctl.resources.names import shown

MANAGER = "rmctl"
NOT_FOUND = 404
CONTEXT_LINES = 3
DIFF_COLOURS = {"+": "32", "-": "31", "@": "36"}
PLANNED_OUTCOMES = {"created": "would be created", "configured": "would change", "unchanged": "would not change"}
Item = dict[str, Any]
"""The outcome of one document, as the server answers it."""
Files = Annotated[
    list[str], typer.Option("-f", "--filename", metavar="FILE", help="file, directory, or - for stdin; repeatable")
]
Recursive = Annotated[bool, typer.Option("-R", "--recursive", help="include subdirectories")]


def apply(
    context: typer.Context,
    files: Files,
    recursive: Recursive = False,
    dry_run: Annotated[
        str, typer.Option(metavar="client|server", help="check only, without or with the server; store nothing")
    ] = "",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="wait until every resource is ready")] = False,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit of --wait")] = DEFAULT_TIMEOUT,
    force_conflicts: Annotated[
        bool, typer.Option(show_default=False, help="overwrite fields that another field manager has set")
    ] = False,
    undo_on_failure: Annotated[
        bool, typer.Option("--undo-on-failure", help="with --wait: have the server undo the changes if they fail")
    ] = False,
) -> int:
    """Create or update resources from files. If one document is invalid, nothing is stored.

    With --wait, exits 7 on timeout and 8 as soon as a resource is stalled. With --undo-on-failure, exits 8 in both
    cases.
    """
    session: Session = context.obj
    limit = seconds(timeout, "--timeout")
    form = session.output("json", "yaml", "name")
    if dry_run not in ("", "client", "server"):
        raise UsageProblem(messages.DRY_RUN.format(text=dry_run))
    if undo_on_failure and (dry_run or not wait):
        raise UsageProblem("--undo-on-failure requires --wait, and no --dry-run")
    manifests = load(files, recursive=recursive)
    admission: Document = {}
    guards: list[str] = []
    if dry_run == "client":
        items = _check_offline(manifests)
    elif dry_run == "server":
        body = {"fieldManager": MANAGER, "dryRun": True, "force": force_conflicts}
        answer = _post(session, f"{paths.BATCH}?admission=true", body, manifests)
        items = answer.get("items", [])
        admission = _admission(answer)
    else:
        body = {"fieldManager": MANAGER, "dryRun": False, "force": force_conflicts}
        undo = {"undoOnFailure": {"timeoutSeconds": limit}} if undo_on_failure else {}
        answer = _post(session, paths.BATCH, body | undo, manifests)
        items, guards = answer.get("items", []), answer.get("undoGuards", [])
    if form in ("json", "yaml"):
        emit({"items": items, **admission}, form)
    else:
        _print_changes(items, form, f" ({dry_run} dry run)" if dry_run else "")
    for each in admission.get("admission", {}).get("unplaceable", ()):
        warn(f"{_unplaceable(each)} would wait: {each.get('reason')}")
    if wait and not dry_run:
        _await_apply(session, items, guards, limit, undo_on_failure=undo_on_failure)
    elif not form and not dry_run:
        say(_next_after_apply(session, items))
    return 0


def _await_apply(
    session: Session, items: Sequence[Item], guards: Sequence[str], limit: float, *, undo_on_failure: bool
) -> None:
    """Only watches: the server undoes a failed change whether or not this command is still running."""
    failure: Stalled | TimedOut | None = None
    try:
        await_ready(session, [_target(session, item) for item in items], limit)
    except (Stalled, TimedOut) as error:
        failure = error
    try:
        await_guards(session, guards, failure, whole_apply=undo_on_failure)
    except (Stalled, TimedOut) as error:
        if not undo_on_failure:
            raise
        for line in created_lines(items):
            say(session.scope_commands(line))
        raise Stalled(error.message, hint=error.hint) from None


def _admission(answer: Document) -> Document:
    """`{admission: …}` of an answer: whether everything would get a place now. Older servers do not say it."""
    return {"admission": answer["admission"]} if "admission" in answer else {}


def _unplaceable(each: Document) -> str:
    return shown("job", str(each["job"])) if "job" in each else shown(str(each.get("kind")), str(each.get("name")))


def _check_offline(manifests: Sequence[Manifest]) -> list[Item]:
    from rmctl.cli.manifests.offline import check

    return check(manifests)


def send(session: Session, manifests: Sequence[Manifest], *, dry_run: bool, force: bool = False) -> list[Item]:
    """Apply documents in one request, and return the outcome of each.

    Raises BadManifest, with the line in the file, for fields that the server rejects.
    """
    body = {"fieldManager": MANAGER, "dryRun": dry_run, "force": force}
    found: list[Item] = _post(session, paths.BATCH, body, manifests).get("items", [])
    return found


def _post(session: Session, path: str, body: dict[str, Any], manifests: Sequence[Manifest]) -> Document:
    """Sends the documents, and the project of the call for those that name none."""
    whole = {**body, "documents": [manifest.document for manifest in manifests]}
    if session.asked_project:
        whole["project"] = session.project
    try:
        return session.client.send("POST", path, whole)
    except ServerRefused as error:
        restore_keys(error, (str(manifest.metadata.get("key") or manifest.name) for manifest in manifests))
        if error.exit_code != USAGE or not error.causes:
            raise
        raise BadManifest(located(error.causes, manifests), hint=error.hint) from None


def _print_changes(items: Sequence[Item], form: str, note: str) -> None:
    for item in items:
        name = safe(item_name(item))
        if form == "name":
            out(name)
            continue
        out(f"{name} {item.get('outcome')}{note}")
        out_lines(f"  {safe(line)}" for line in change_lines(item))
        out_lines(interrupted_lines(item))
        for text in _kept_fields(item):
            say(text)
        if item.get("hint"):
            say(f"hint: {item['hint']}")


def _kept_fields(item: Item) -> Iterator[str]:
    return kept_lines(item_name(item), item.get("kept") or ())


def _target(session: Session, item: Item) -> Target:
    kind, project, key = session.kind(str(item["kind"])), item.get("project"), item.get("key")
    return Target(kind, str(item["name"]), str(project or ""), str(key or ""))


def _next_after_apply(session: Session, items: Sequence[Item]) -> str:
    changed = [item for item in items if item.get("outcome") != "unchanged"] or list(items)
    projects = {str(item["project"]) for item in changed if item.get("project")}
    if len(projects) > 1:
        return "Next: rmctl get resources -A"
    what = f"{item_name(changed[0])} -w" if len(changed) == 1 else "resources"
    return session.scope_commands(f"Next: rmctl get {what}", *projects)


def diff(
    context: typer.Context,
    files: Files,
    recursive: Recursive = False,
    force_conflicts: Annotated[
        bool, typer.Option(show_default=False, help="compare as if --force-conflicts were given to apply")
    ] = False,
) -> int:
    """Show what `apply` would change, line by line. Exits 1 if there are differences."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    items = send(session, load(files, recursive=recursive), dry_run=True, force=force_conflicts)
    pairs = [(_live(session, item), item) for item in items]
    if form:
        emit({"items": [_diff_document(live, item) for live, item in pairs]}, form)
    else:
        for live, item in pairs:
            _print_diff(live, item)
    return FOUND_DIFFERENCES if any(_diff_lines(live, item) for live, item in pairs) else 0


def _live(session: Session, item: Item) -> Document | None:
    """The stored resource; None if the document would create it."""
    try:
        return fetch(session, _target(session, item))
    except ServerRefused as error:
        if error.code != NOT_FOUND:
            raise
        return None


def _diff_document(live: Document | None, item: Item) -> dict[str, Any]:
    kept = ("kind", "name", "project", "outcome", "restarts", "ends", "deletes", "kept")
    return {
        **{key: item[key] for key in kept if key in item},
        "diff": "".join(line + "\n" for line in _diff_lines(live, item)),
    }


def _print_diff(live: Document | None, item: Item) -> None:
    for line in _diff_lines(live, item):
        out(tint(safe(line), DIFF_COLOURS[line[0]]) if line[:1] in DIFF_COLOURS else safe(line))
    for text in _kept_fields(item):
        say(text)
    for text in interrupted_lines(item):
        say(text)


def _diff_lines(live: Document | None, item: Item) -> Sequence[str]:
    """A unified diff; empty if nothing would change."""
    after = item["object"]
    old = as_yaml(editable(live)).splitlines() if live is not None else []
    new = as_yaml(_in_order(editable(after), editable(live or {}))).splitlines()
    name = title(after)
    return list(difflib.unified_diff(old, new, f"{name} (live)", f"{name} (applied)", lineterm="", n=CONTEXT_LINES))


def _in_order(value: Any, like: Any) -> Any:
    """The value with its keys in the order of `like`, so that a different order does not show as a difference."""
    if isinstance(value, dict) and isinstance(like, dict):
        keys = [*(key for key in like if key in value), *(key for key in value if key not in like)]
        return {key: _in_order(value[key], like.get(key)) for key in keys}
    if isinstance(value, list) and isinstance(like, list):
        return [_in_order(item, like[index] if index < len(like) else None) for index, item in enumerate(value)]
    return value


def plan(
    context: typer.Context,
    files: Files,
    recursive: Recursive = False,
    offline: Annotated[bool, typer.Option("--offline", help="only validate the files, without a server")] = False,
    trace: Annotated[
        bool, typer.Option("--trace", help="show for each job why each node was chosen or rejected")
    ] = False,
    exit_code: Annotated[bool, typer.Option("--exit-code", help="exit 1 if anything would change")] = False,
) -> int:
    """Show what `apply` would change and where jobs would run. Exits 6 if a job cannot be placed."""
    manifests = load(files, recursive=recursive)
    return _plan(context.obj, manifests, files, offline=offline, trace=trace, exit_code=exit_code)


def validate(context: typer.Context, files: Files, recursive: Recursive = False) -> int:
    """Validate files without a server, like `rmctl plan --offline`."""
    return _plan(context.obj, load(files, recursive=recursive), files, offline=True)


def place(
    context: typer.Context,
    files: Files,
    names: Annotated[list[str] | None, typer.Argument(metavar="[JOB...]", help="jobs to show [default: all]")] = None,
    recursive: Recursive = False,
) -> int:
    """Show where jobs would run and why, like `rmctl plan --trace`. Exits 6 if a job cannot be placed."""
    only = [str(target) for target in jobs(names)] if names else []
    return _plan(context.obj, load(files, recursive=recursive), files, trace=True, only=only)


def _plan(
    session: Session,
    manifests: Sequence[Manifest],
    files: Sequence[str],
    *,
    offline: bool = False,
    trace: bool = False,
    exit_code: bool = False,
    only: Sequence[str] = (),
) -> int:
    """`only` limits the output to these jobs; the others still take up capacity."""
    form = session.output("json", "yaml")
    bought: Document = {}
    admission: Document = {}
    if offline:
        items = _check_offline(manifests)
    else:
        path = f"{paths.PLAN}?trace=true" if trace else paths.PLAN
        answer = _post(session, path, {"fieldManager": MANAGER}, manifests)
        items = answer.get("items", [])
        bought = {name: answer[name] for name in ("catalogs", "machines", "spend") if name in answer}
        admission = _admission(answer)
    if only:
        items, admission = _with_jobs(items, only), {}
    if form:
        emit({"items": items, **bought, **admission}, form)
    else:
        print_plan(items)
        out_lines(purchase_lines(bought))
    changed = any(item.get("outcome") in ("created", "configured") for item in items)
    if not form and not offline:
        say(session.scope_commands(_next_after_plan(items, files, changed=changed)))
    if any(not fits(item) for item in items):
        return NO_PLACE
    return FOUND_DIFFERENCES if exit_code and changed else 0


def _with_jobs(items: Sequence[Item], only: Sequence[str]) -> list[Item]:
    """The items reduced to some jobs. Raises UsageProblem for a job that the files do not contain."""
    known = [_job_name(placement) for item in items for placement in item.get("placements") or ()]
    unknown = next((name for name in only if name not in known), None)
    if unknown is not None:
        raise UsageProblem(f"{unknown} is not in these files", hint=f"jobs: {', '.join(known) or 'none'}")
    reduced = [
        {
            **{key: value for key, value in item.items() if key not in ("ends", "deletes")},
            "placements": [each for each in item.get("placements") or () if _job_name(each) in only],
        }
        for item in items
    ]
    return [item for item in reduced if item["placements"]]


def print_plan(items: Sequence[Item]) -> None:
    for item in items:
        out(safe(f"{item_name(item)} {PLANNED_OUTCOMES.get(str(item.get('outcome')), 'is valid')}"))
        out_lines(f"  {safe(line)}" for line in change_lines(item))
        if item.get("restarts"):
            out(safe(f"restarts: {', '.join(map(str, item['restarts']))}"))
        for text in _kept_fields(item):
            say(text)
        out_lines(f"  {line}" for line in preview_lines(item.get("preview") or {"fits": True}))
        if "placements" not in item:  # those of a bundle have their problems beside them
            out_lines(f"  {safe(text)}" for text in item.get("warnings") or ())
        placements = item.get("placements") or ()
        for placement, line in zip(placements, lines([_placement_cells(each) for each in placements]), strict=True):
            out(f"  {line}")
            out_lines(f"    {safe(detail)}" for detail in _placement_details(placement))
        removed = [_removed_cells(job, f"would end (on {job.get('node')})") for job in item.get("ends") or ()]
        removed += [_removed_cells(job, "would be deleted") for job in item.get("deletes") or ()]
        out_lines(f"  {line}" for line in lines(removed))


def _removed_cells(job: Item, outcome: str) -> tuple[str, str]:
    volumes = ", ".join(map(str, job.get("volumes") or ()))
    lost = f", and its data would be deleted: {volumes}" if volumes else ""
    return (_job_name(job), f"{outcome}{lost}")


def _placement_cells(placement: Item) -> tuple[str, str, str]:
    job = _job_name(placement)
    tier = f"tier {placement['tier']}" if placement.get("tier") else ""
    if placement.get("runTimes"):
        sentence = str(placement.get("sentence") or "")
        verb = "runs at" if sentence.startswith("runs at ") else "changes"
        return (job, verb, sentence.removeprefix(verb).lstrip())
    if placement.get("answer") == "runs":
        stays = f"stays; {placement.get('sentence')}" if placement.get("reloads") else "stays"
        return (job, f"on {placement.get('node')}", stays)
    if placement.get("answer") in ("completed", "dropped"):
        return (job, str(placement["answer"]), "stays")
    if placement.get("node"):
        restarts = "restarts, " if placement.get("answer") == "restarts" else ""
        if placement.get("pulls"):
            restarts = f"pulls {placement['pulls']}, {'then ' if restarts else ''}{restarts}"
        within = f", in its reservation {placement['reservation']}" if placement.get("reservation") else ""
        others = [str(name) for name in placement.get("drawn") or () if name != placement["node"]]
        lots = f", or {', '.join(others)}: one of them is drawn" if others else ""
        where = f"{tier}{within}{lots}" if tier else str(placement.get("sentence") or "")
        return (job, f"→ {placement['node']}", restarts + where)
    place = f"→ {placement.get('machine') or 'a new machine'}" if _placed(placement) else "waits"
    return (job, place, str(placement.get("sentence") or tier))


def _job_name(placement: Item) -> str:
    name = str(placement.get("job", ""))
    return name if name.startswith("job/") else shown("job", name)


def _placement_details(placement: Item) -> Iterator[str]:
    """The trace, and the changes that would give the job a place."""
    yield from str(placement.get("trace") or "").splitlines()[1:]
    if placement.get("missing"):
        yield f"nothing in its pool has {', '.join(map(str, placement['missing']))}"
    suggestions = placement.get("wouldFit") or ()
    if suggestions:
        yield "would fit if"
        yield from (f"  {number}. {text}" for number, text in enumerate(suggestions, 1))


def fits(item: Item) -> bool:
    preview = item.get("preview") or {"fits": True}
    return bool(preview.get("fits")) and all(_placed(placement) for placement in item.get("placements") or ())


def _placed(placement: Item) -> bool:
    """Whether the job has a node, gets one from a tier that starts machines, or needs none."""
    no_node = placement.get("answer") in ("placed", "provision", "completed", "dropped", "scheduled")
    return bool(placement.get("node") or placement.get("tier") or no_node)


def _next_after_plan(items: Sequence[Item], files: Sequence[str], *, changed: bool) -> str:
    if not changed:
        return "Nothing would change."
    placements = [placement for item in items for placement in item.get("placements") or ()]
    waiting = sum(not _placed(placement) for placement in placements)
    short = f"{waiting} of {len(placements)} jobs would wait. " if waiting else ""
    return f"{short}Next: rmctl apply {' '.join(f'-f {safe(quote(name))}' for name in files)}"
