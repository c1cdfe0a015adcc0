"""`rmctl effects` and `rmctl runs`, and `rmctl get` for effects, runs and the queue."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.projects import refuse_name
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import named_targets
from rmctl.cli.errors import ServerRefused, UsageProblem
from rmctl.cli.output.formats import emit, emit_json, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say
from rmctl.cli.typer_app import SETTINGS
from rmctl.cli.views.summary import PROJECT
from rmctl.cli.views.wire import World, metadata, subject
from rmctl.resources.durations import format_age, format_duration
from rmctl.resources.records.messages import shortened

effects_app = typer.Typer(add_completion=False, rich_markup_mode=None, context_settings=SETTINGS)
runs_app = typer.Typer(add_completion=False, rich_markup_mode=None, context_settings=SETTINGS)
Run = Annotated[str, typer.Argument(metavar="RUN", help="the id of a run, or its first characters")]
Reason = Annotated[str, typer.Option("--reason", help="the reason for the audit log")]


def show_records(session: Session, what: Sequence[str], form: str, *, all_projects: bool = False) -> int:
    """`what` is the name of the records, then optionally the resource that they belong to."""
    path = {"queue": paths.QUEUE, "runs": paths.RUNS, "run": paths.RUNS}.get(what[0].lower(), paths.EFFECTS)
    query = {} if all_projects else {"project": session.project}
    if len(what) > 1:
        if all_projects:
            raise refuse_name()
        owner = named_targets(what[1:], session.kind)
        if len(owner) != 1:
            raise UsageProblem("expected one resource")
        query = {"uid": str(metadata(fetch(session, owner[0])).get("uid", ""))}
    answer = session.client.get(path, query)
    found = answer.get("items", [])
    if form and form not in ("wide", "name"):
        emit(listed(found), form)
        return 0
    if form == "name":
        raise UsageProblem("records have no names; -o json, yaml or jsonpath=…")
    if not found:
        say(f"no {what[0].lower()}")
        return 0
    rows = {paths.QUEUE: _queue, paths.RUNS: _runs}.get(path, _effects)(found, World(session.now()))
    if all_projects:
        projects = [str((record.get("owner") or record).get("project") or "-") for record in found]
        rows = [(project, *row) for project, row in zip((PROJECT, *projects), rows, strict=True)]
    out_lines(lines(rows))
    if beyond := metadata(answer).get("remainingItemCount"):
        say(f"{beyond} more are not shown: rmctl get {what[0]} KIND/NAME shows those of one resource")
    return 0


def effect_cells(effect: dict[str, Any], world: World) -> tuple[str, ...]:
    """Kind, state, start, duration, key and error, as in `describe`."""
    started = effect.get("startedAt") or effect.get("createdAt")
    since_start, since_end = world.since(started), world.since(effect.get("completedAt"))
    took = "-"
    if since_start is not None and since_end is not None:
        took = format_duration(round(since_start - since_end, 3))
    at = str(started or "-").partition("T")[2].partition(".")[0].rstrip("Z")
    return (
        str(effect.get("kind", "")),
        str(effect.get("state", "")),
        f"{at}Z" if at else "-",
        took,
        str(effect.get("key", "")),
        shortened(str(effect.get("error") or "")),
    )


def _effects(found: Sequence[dict[str, Any]], world: World) -> list[tuple[str, ...]]:
    rows = [
        (
            _owner(effect.get("owner") or effect),
            str(effect.get("kind") if "owner" in effect else effect.get("effect", effect.get("kind", ""))),
            str(effect.get("state", "")),
            str(effect.get("attempts", "")),
            world.age(effect.get("createdAt")),
            str(effect.get("target") or "-"),
            str(effect.get("key", "")),
            shortened(str(effect.get("error") or "-")),
        )
        for effect in found
    ]
    return [("OWNER", "EFFECT", "STATE", "ATTEMPTS", "AGE", "TARGET", "KEY", "ERROR"), *rows]


def run_cells(run: dict[str, Any], world: World) -> tuple[str, ...]:
    """Workflow, state, age, finished steps, key and wait reason or error, as in `describe`."""
    steps = run.get("steps") or []
    done = sum(step.get("state") == "done" for step in steps)
    waits = f"waits for {run['waitsFor']}" if run.get("waitsFor") else str(run.get("error") or "")
    age = world.age(run.get("createdAt"))
    return (str(run.get("workflow")), str(run.get("state")), age, f"{done} steps done", str(run.get("key")), waits)


def _runs(found: Sequence[dict[str, Any]], world: World) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = [
        ("OWNER", "RUN", "WORKFLOW", "STATE", "ATTEMPT", "AGE", "DONE", "WAITS FOR", "ERROR")
    ]
    for run in found:
        workflow, state, age, done, *_ = run_cells(run, world)
        waits, error = str(run.get("waitsFor") or "-"), str(run.get("error") or "-")
        attempt = str(run.get("attempt", ""))
        rows.append(
            (_owner(run["owner"]), str(run.get("id", ""))[:8], workflow, state, attempt, age, done, waits, error)
        )
    return rows


def _queue(found: Sequence[dict[str, Any]], world: World) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = [("KEY", "DUE", "ATTEMPTS", "CLAIMED", "ERROR")]
    for entry in found:
        due = world.since(entry.get("dueAt") or entry.get("availableAt"))
        when = "-" if due is None else "now" if due >= 0 else f"in {format_age(-due)}"
        claimed = str(entry.get("claimedBy") or ("yes" if entry.get("claimed") else "-"))
        error = str(entry.get("lastError") or entry.get("error") or "-")
        rows.append((_owner(entry), when, str(entry.get("attempts", "")), claimed, error))
    return rows


def _owner(entry: object) -> str:
    if isinstance(entry, dict):
        return subject(entry)
    return str(entry)


@effects_app.callback(invoke_without_command=True)
def effects(context: typer.Context) -> int:
    """List effects, newest first. Same as `rmctl get effects`."""
    if context.invoked_subcommand is not None:
        return 0
    session: Session = context.obj
    return show_records(session, ["effects"], session.output("wide", "json", "yaml", "jsonpath"))


@effects_app.command("resolve", help="Record the outcome of an effect whose result is unknown.")
def resolve(
    context: typer.Context,
    effect: Annotated[str, typer.Argument(metavar="ID", help="UID:KEY, or KEY if only one open effect has it")],
    reason: Annotated[str, typer.Option("--reason", help="the evidence, for the audit log")] = "",
    adopt: Annotated[
        str, typer.Option("--adopt", metavar="REF", help="the effect happened; REF is the provider's id")
    ] = "",
    absent: Annotated[bool, typer.Option("--absent", help="the effect did not happen and is retried")] = False,
) -> int:
    session: Session = context.obj
    form = session.output("json")
    if not reason:
        raise UsageProblem("--reason: required")
    if bool(adopt) == absent:
        raise UsageProblem("either --adopt REF or --absent")
    body: dict[str, Any] = {"id": _effect_id(session, effect), "reason": reason}
    body |= {"absent": True} if absent else {"adopt": adopt}
    answer = session.client.send("POST", paths.RESOLVE, body)
    if form:
        emit_json(answer)
        return 0
    out(safe(f"effect {answer.get('id')} is {answer.get('state')}"))
    owner = answer.get("owner") or {}
    say(session.scope_commands(f"Next: rmctl describe {safe(subject(owner))}", str(owner.get("project") or "")))
    return 0


def _effect_id(session: Session, text: str) -> str:
    """The id of the open effect with a key. Any other text with a colon is an id itself."""
    found = [
        str(effect["id"])
        for effect in session.client.get(paths.EFFECTS).get("items", [])
        if effect.get("key") == text and effect.get("state") in ("pending", "indeterminate")
    ]
    if len(found) == 1:
        return found[0]
    if not found and ":" in text:
        return text
    if not found:
        message = f'no open effect has the key "{safe(text)}"'
        raise ServerRefused(404, "NotFound", message, hint="rmctl get effects -o json")
    raise UsageProblem(f'{len(found)} open effects have the key "{safe(text)}"; which: {", ".join(found)}')


@runs_app.callback(invoke_without_command=True)
def runs(context: typer.Context) -> int:
    """List workflow runs, newest first. Same as `rmctl get runs`."""
    if context.invoked_subcommand is not None:
        return 0
    session: Session = context.obj
    return show_records(session, ["runs"], session.output("wide", "json", "yaml", "jsonpath"))


@runs_app.command("resume", help="Resume a run that waits for a person.")
def resume(
    context: typer.Context,
    run: Run,
    reason: Reason = "",
    value: Annotated[
        str | None, typer.Option("--value", metavar="JSON", help="the pending step happened, with this result")
    ] = None,
    absent: Annotated[bool, typer.Option("--absent", help="the pending step did not happen and is run now")] = False,
) -> int:
    if absent and value is not None:
        raise UsageProblem("either --value JSON or --absent")
    body: dict[str, Any] = {"absent": True} if absent else {}
    if value is not None:
        try:
            body["value"] = json.loads(value, parse_constant=_refuse_constant)
        except ValueError:
            raise UsageProblem(f"--value: expected JSON, such as '\"text\"' or 3, got {safe(value)}") from None
    return _control(context.obj, "resume", run, reason, body)


@runs_app.command("cancel", help="Cancel a run, which then counts as failed.")
def cancel(context: typer.Context, run: Run, reason: Reason = "") -> int:
    return _control(context.obj, "cancel", run, reason, {})


@runs_app.command("fork", help="Start a new run that reuses the completed steps.")
def fork(context: typer.Context, run: Run, reason: Reason = "") -> int:
    return _control(context.obj, "fork", run, reason, {})


def _control(session: Session, action: str, run: str, reason: str, more: dict[str, Any]) -> int:
    form = session.output("json")
    if not reason:
        raise UsageProblem("--reason: required")
    body = {"run": _run_id(session, run), "do": action, "reason": reason, **more}
    answer = session.client.send("POST", paths.CONTROL_RUNS, body)
    if form:
        emit_json(answer)
        return 0
    out(safe(f"run {answer.get('id')} is {answer.get('state')}"))
    owner = answer.get("owner") or {}
    say(session.scope_commands(f"Next: rmctl describe {safe(subject(owner))}", str(owner.get("project") or "")))
    return 0


def _refuse_constant(text: str) -> Any:
    raise ValueError(text)


def _run_id(session: Session, text: str) -> str:
    """The id that starts with `text`. Raises UsageProblem unless there is exactly one."""
    if not text:
        raise UsageProblem("RUN: expected the id of a run, or its first characters", hint="rmctl runs")
    found = [str(found["id"]) for found in session.client.get(paths.RUNS, {"id": text}).get("items", [])]
    if len(found) == 1:
        return found[0]
    if not found:
        raise UsageProblem(f'no run has an id that starts with "{safe(text)}"', hint="rmctl runs")
    raise UsageProblem(f'{len(found)} runs have an id that starts with "{safe(text)}"', hint="rmctl runs")
