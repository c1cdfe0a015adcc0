"""`rmctl migrate` and `rmctl migration abort`: moves a job to another node, and shows the move phase by phase."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterator
from contextlib import closing
from typing import Annotated, Any, Literal

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.kinds import MIGRATION
from rmctl.cli.client.patching import MANAGER, patch
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, jobs, nodes
from rmctl.cli.client.watching import Deadline, Topic, watch
from rmctl.cli.errors import INTERRUPTED, NoPlace, ServerRefused, Stalled, UsageProblem
from rmctl.cli.output.formats import emit
from rmctl.cli.output.terminal import out, safe, say
from rmctl.cli.typer_app import command_group
from rmctl.cli.views.wire import Document, condition, holds, moment, ready, status, time_of_day, title
from rmctl.resources.durations import format_duration
from rmctl.resources.records.messages import NOT_READY

CONFLICT = 409
MIGRATION_NAME = re.compile(r"(?:(?:migrations?|mig)/)?([0-9a-f]{8})")
FLAGS = {"spec.targetNodeId": "--to", "spec.strategy": "--strategy"}
"""Field of a migration to the flag that sets it."""
app = command_group()


def migrate(
    context: typer.Context,
    job: Annotated[list[str], typer.Argument(metavar="JOB", help="BUNDLE/ROLE/JOB or BUNDLE/JOB")],
    to: Annotated[str | None, typer.Option(metavar="NODE", help="the new node [default: the best one]")] = None,
    strategy: Annotated[
        Literal["stopThenStart", "overlap", "handover"] | None,
        typer.Option(
            metavar="stopThenStart|overlap|handover",
            help="order of stop and start [default: migrationStrategy of the job]",
        ),
    ] = None,
    override_reservation: Annotated[
        bool, typer.Option("--override-reservation", help="allow spare nodes that are reserved for other templates")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="move the last ready job, or evict a run-to-completion job; needs --reason")
    ] = False,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="reason, shown with the migration")] = "",
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="wait until the job has moved")] = True,
) -> int:
    """Move a job to another node.

    Exits 3 if the job is running to completion, 6 if no node has room now, and 8 if the move was aborted or failed.
    Ctrl-C does not stop the move.
    """
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    if force and not reason.strip():
        raise UsageProblem("--force needs --reason TEXT")
    if to is not None and not to.strip():
        raise UsageProblem('--to "": expected the name of a node')
    found = jobs(job)
    if len(found) != 1:
        raise UsageProblem("only one job can be moved at a time")
    fetch(session, found[0])
    spec = {
        "job": str(found[0]).partition("/")[2],
        "targetNodeId": nodes([to])[0].name if to else None,
        "strategy": strategy,
        "overrideReservation": override_reservation or None,
        "force": force or None,
        "reason": reason or None,
    }
    migration = _create(session, {name: value for name, value in spec.items() if value is not None})
    if wait:
        return _follow(session, migration, form)
    if form:
        emit(fetch(session, migration), form)
    else:
        out(f"{found[0]} is being moved by {migration}")
        say(session.scope_commands(f"Next: rmctl get {migration} -w"))
    return 0


def _create(session: Session, spec: dict[str, Any]) -> Target:
    """Raises ServerRefused, which names the flags instead of the fields."""
    target = Target(MIGRATION, secrets.token_hex(4))
    document = {"apiVersion": "rmctl/v1", "kind": MIGRATION.name, "metadata": {"name": target.name}, "spec": spec}
    try:
        session.client.send(
            "POST", paths.collection(MIGRATION, session.project), document, query={"fieldManager": MANAGER}
        )
    except ServerRefused as refused:
        refused.causes = tuple(cause._replace(field=FLAGS.get(cause.field, cause.field)) for cause in refused.causes)
        raise
    return target


def _follow(session: Session, target: Target, form: str) -> int:
    """Print each phase as it begins, then the outcome. Raises NoPlace and Stalled."""
    printed: set[tuple[str, str]] = set()
    try:
        for migration in _states(session, target):
            for line in _new_lines(migration, printed):
                say(line)
            if status(migration).get("outcome"):
                break
    except KeyboardInterrupt:
        more = f"`rmctl get {target} -w` shows it, `rmctl migration abort {target.name} --reason TEXT` aborts it"
        say(session.scope_commands(f"rmctl: stopped watching; the move goes on: {more}"))
        return INTERRUPTED
    evicted = migration["spec"].get("force") and status(migration).get("evicted")
    if not evicted:
        _refuse_failed(migration)
    if form:
        emit(migration, form)
    elif evicted:
        out(safe(f"job/{migration['spec']['job']} was evicted from {status(migration).get('sourceNode')}"))
    else:
        found = status(migration)
        way = f"runs on {found.get('targetNode')}, moved from {found.get('sourceNode')}{_duration(found)}"
        out(safe(f"job/{migration['spec']['job']} {way}"))
    return 0


def _duration(found: Document) -> str:
    times = [moment(phase.get("startedAt")) for phase in found.get("phases") or ()]
    return f" in {format_duration(times[-1] - times[0])}" if times and times[0] and times[-1] else ""


def _states(session: Session, target: Target) -> Iterator[Document]:
    """The migration now and after each change. Raises ServerRefused once it is deleted."""
    topic = Topic(MIGRATION, {"fieldSelector": f"metadata.name={target.name}"})
    seen = False
    with closing(watch(session, topic, Deadline(None))) as changes:
        for change in changes:
            if change.type == "DELETED" or (change.type == "SYNCED" and not seen):
                raise ServerRefused(404, "NotFound", f'migration "{target.name}": was deleted')
            if change.type != "SYNCED":
                seen = True
                yield change.document


def _new_lines(migration: Document, printed: set[tuple[str, str]]) -> Iterator[str]:
    """A line for each phase that has begun since the last call, and one if the reason of the present phase is new."""
    phases = [phase for phase in status(migration).get("phases") or () if phase.get("name") not in ("aborted", "lost")]
    message = ready(migration).message
    for phase in phases:
        name = str(phase.get("name"))
        text = message if phase is phases[-1] and not status(migration).get("outcome") else ""
        if (name, text) not in printed and (text or all(name != known for known, _ in printed)):
            printed.add((name, text))
            yield safe(f"{time_of_day(phase.get('startedAt'))}  {name:<14}  {text}".rstrip())


def _refuse_failed(migration: Document) -> None:
    """Raises NoPlace or Stalled if the job has not moved, or does not serve on its new node."""
    found = status(migration)
    job, reason = f"job/{migration['spec']['job']}", str(found.get("reason") or "no reason is on record")
    if found.get("reason") == NOT_READY:
        raise Stalled(f"{job} runs on {found.get('targetNode')}, and is not ready there yet", hint=f"rmctl why {job}")
    if found.get("outcome") == "lost":
        raise Stalled(f"{job} is placed anew, since its move failed: {reason}", hint=f"rmctl why {job}")
    if found.get("outcome") == "aborted":
        is_there = found.get("sourceNode") and not found.get("evicted")
        stays = f"{job} stays on {found['sourceNode']}" if is_there else f"{job} was not moved"
        if _found_no_place(migration):
            raise NoPlace(f"{stays}: {reason}", hint=f"rmctl why {title(migration)}")
        raise Stalled(f"{stays}: {reason}", hint=f"rmctl why {title(migration)}")


def _found_no_place(migration: Document) -> bool:
    """Whether the time to find a place was up."""
    phases: list[Document] = status(migration).get("phases") or []
    last = phases[-2] if len(phases) > 1 else {}
    ended, deadline = moment(last.get("endedAt")), moment(last.get("deadline"))
    return last.get("name") == "placing" and ended is not None and deadline is not None and ended >= deadline


@app.command("abort")
def abort(
    context: typer.Context,
    name: Annotated[str, typer.Argument(metavar="NAME|JOB", help="a migration, or the job that it moves")],
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="reason, shown with the migration")],
) -> int:
    """Abort the move of a job, which then stays on its node. Exits 3 if it is too late for that."""
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    if not reason.strip():
        raise UsageProblem("--reason must not be empty")
    target = _migration_named(session, name)
    _refuse_late(fetch(session, target))
    patch(session, target, {"abort": {"reason": reason}})
    for migration in _states(session, target):
        if status(migration).get("outcome") == "aborted":
            break
        _refuse_late(migration)
    if form:
        emit(migration, form)
    else:
        source = status(migration).get("sourceNode")
        stays = f": job/{migration['spec']['job']} stays on {source}" if source else ""
        out(safe(f"{target} aborted{stays}"))
    return 0


def _migration_named(session: Session, word: str) -> Target:
    """Raises ServerRefused for a job that does not move."""
    named = MIGRATION_NAME.fullmatch(word)
    if named:
        return Target(MIGRATION, named[1])
    (job,) = jobs([word])
    name = status(fetch(session, job)).get("migration")
    if not name:
        raise ServerRefused(CONFLICT, "Conflict", f"{job} is not being moved", hint="rmctl get migrations")
    return Target(MIGRATION, str(name))


def _refuse_late(migration: Document) -> None:
    """Raises ServerRefused if the move cannot be aborted any more."""
    answer = condition(migration, "Abortable")
    if answer and not holds(migration, "Abortable"):
        message = f"{title(migration)} cannot be aborted: {answer.get('message', '')}"
        raise ServerRefused(CONFLICT, "Conflict", message, hint=f"rmctl why {title(migration)}")
