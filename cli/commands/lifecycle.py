"""The verbs that control existing resources: start, stop, restart, pause, resume, reconcile, wait."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch, find_jobs
from rmctl.cli.client.kinds import MIGRATION, NODE
from rmctl.cli.client.patching import change, patch, print_changed
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, bundle_or_targets, named_targets
from rmctl.cli.client.waiting import DEFAULT_TIMEOUT, READY, await_goal, await_ready, parse_goal, paused_rollouts
from rmctl.cli.commands.audit import finding_cells
from rmctl.cli.errors import ServerRefused, UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit, emit_all, label, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say
from rmctl.cli.views.wire import Document, condition, ready, spec, status
from rmctl.resources.instants import rfc3339

RESTARTABLE = ("bundle", "job", "node-service")
PAUSED_ANNOTATION = "rmctl/paused"
SERVER = "server"
DORMANT = "Dormant"
"""The reason of a job that `rmctl start` would start, and of a bundle with only such jobs."""
Resources = Annotated[
    list[str],
    typer.Argument(
        metavar="KIND NAME...|server", help="resources as KIND NAME or KIND/NAME, or `server` for all effects"
    ),
]
Jobs = Annotated[
    list[str],
    typer.Argument(metavar="JOB...", help="BUNDLE/ROLE/JOB or BUNDLE/JOB, or BUNDLE for all its jobs"),
]


def start(context: typer.Context, names: Jobs) -> int:
    """Start jobs that were stopped or have startMode manual.

    With the name of a bundle, jobs with startMode manual are left out.
    """
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    wanted = find_jobs(session, names, manual=False)
    found = [patch(session, target, {"active": True}) for target in wanted]
    completed = [target for target, job in zip(wanted, found, strict=True) if status(job).get("phase") == "completed"]
    advice = "" if completed else session.scope_commands("rmctl get {target} -w")
    code = print_changed(form, wanted, found, "started", advice, same=completed)
    for target in () if form else completed:
        say(session.scope_commands(f"{target} has completed; run it again with rmctl restart {target}"))
    return code


def stop(
    context: typer.Context,
    names: Jobs,
    now: Annotated[bool, typer.Option("--now", help="also stop the running process")] = False,
) -> int:
    """Stop scheduling jobs until `rmctl start`. A running process keeps running, unless --now is given."""
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    changes: dict[str, Any] = {"active": False}
    if now:
        changes["restartedAt"] = rfc3339(session.now())
    wanted = find_jobs(session, names, manual=True)
    found = [patch(session, target, changes) for target in wanted]
    living = [(target, job) for target, job in zip(wanted, found, strict=True) if status(job).get("node")]
    code = print_changed(form, wanted, found, "stopped")
    if not form:
        for target, job in () if now else living:
            say(safe(f"{target} {_how_it_ends(session, job)}"))
        say(session.scope_commands(f"Next: rmctl start {str(wanted[0]).partition('/')[2]}"))
    return code


def _how_it_ends(session: Session, job: Document) -> str:
    """How long the process of a stopped job still runs: a drain ends it, unless its move is too far to be aborted."""
    node, migration = status(job)["node"], status(job).get("migration")
    try:
        move = fetch(session, Target(MIGRATION, str(migration))) if migration else {}
        drained = condition(fetch(session, Target(NODE, str(node))), "Schedulable").get("reason") == "Draining"
    except ServerRefused:  # it has ended meanwhile
        move, drained = {}, False
    if condition(move, "Abortable").get("reason") == "PastPointOfNoReturn":
        return f"moves to {status(move).get('targetNode')}, and runs there until its process exits; --now stops it"
    if drained:
        return f"is ended by the drain of {node}, and not started elsewhere"
    return "keeps running until its process exits; --now stops it"


def restart(
    context: typer.Context,
    what: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND NAME...", help="bundles, jobs or node services, as KIND NAME or KIND/NAME, or a single BUNDLE"
        ),
    ],
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="wait until they are ready again")] = True,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit of --wait")] = DEFAULT_TIMEOUT,
) -> int:
    """Restart bundles or jobs, also failed ones, and run jobs with a schedule now.

    Exits 3 for a job that is running to completion, 7 on timeout, and 8 as soon as one is stalled.
    """
    session: Session = context.obj
    limit = seconds(timeout, "--timeout")
    form = session.output("json", "yaml", "name")
    targets = bundle_or_targets(what, session.kind)
    for target in targets:
        if target.kind.name not in RESTARTABLE:
            raise UsageProblem(f"{target}: only bundles, jobs and node services can be restarted")
    at = rfc3339(session.now())
    found = [patch(session, target, {"restartedAt": at}) for target in targets]
    by_clock = [target for target, document in zip(targets, found, strict=True) if spec(document).get("schedule")]
    awaited = [target for target in targets if target not in by_clock]
    runs = [document for document in found if spec(document).get("schedule")]
    if wait and awaited:
        found = [*runs, *await_ready(session, awaited, limit)]
    if form:
        emit_all(found, form)
        return 0
    for target, document in zip(by_clock, runs, strict=True):
        out(
            f"{target} {'runs now' if spec(document).get('active') is not False else 'is stopped, and was not started'}"
        )
    dormant = {label(document) for document in found if wait and ready(document).reason == DORMANT}
    paused = {owner for document in found if wait for owner in paused_rollouts(document)}
    for target in awaited:
        outcome = "is stopped, and was not started" if str(target) in dormant else "restarted"
        outcome = (
            "restarted its canary; the other jobs restart when it is promoted" if str(target) in paused else outcome
        )
        out(f"{target} {outcome if wait else 'is being restarted'}")
    if not wait or by_clock:
        say(session.scope_commands(f"Next: rmctl get {targets[0]} -w"))
    return 0


def pause(
    context: typer.Context,
    what: Resources,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="reason, shown with the resource; required for `server`")
    ] = "",
) -> int:
    """Stop reconciling resources. Running jobs keep running; jobs that exit are not restarted. Deletions still proceed.

    Pausing a bundle also pauses its jobs; pausing a pool also pauses everything in it. `rmctl pause server` stops the
    server from starting any effect.
    """
    session: Session = context.obj
    if what == [SERVER]:
        if not reason:
            raise UsageProblem("pause server requires --reason, which is recorded in the audit log")
        return _control_server(
            session, paths.HOLD, {"reason": reason}, "paused: it starts no effects", "rmctl resume server"
        )
    return _set_paused(session, what, reason, "paused", "rmctl resume {target}")


def resume(context: typer.Context, what: Resources) -> int:
    """Resume reconciling from the current state."""
    session: Session = context.obj
    if what == [SERVER]:
        return _control_server(session, paths.RESUME, {}, "resumed: it starts effects again", "")
    return _set_paused(session, what, None, "resumed", "rmctl get {target} -w")


def _set_paused(session: Session, what: list[str], reason: str | None, done: str, advice: str) -> int:
    form = session.output("json", "yaml", "name")
    targets = named_targets(what, session.kind)
    body = {"metadata": {"annotations": {PAUSED_ANNOTATION: reason}}}
    found = [change(session, target, body) for target in targets]
    return print_changed(form, targets, found, done, session.scope_commands(advice))


def _control_server(session: Session, path: str, body: dict[str, Any], done: str, advice: str) -> int:
    form = session.output("json", "yaml")
    answer = session.client.send("POST", path, body)
    if form:
        emit(answer, form)
        return 0
    out(f"server {done}")
    findings = answer.get("findings") or ()
    if answer.get("repaired"):
        say(f"corrected the claimed capacity in {answer['repaired']} places")
    out_lines(f"  {line}" for line in lines([finding_cells(one) for one in findings]))
    if advice:
        say(f"Next: {advice}")
    return 0


def reconcile(
    context: typer.Context,
    what: Annotated[list[str], typer.Argument(metavar="KIND NAME...", help="resources, as KIND NAME or KIND/NAME")],
) -> int:
    """Reconcile resources now. The server does so by itself; this only skips the wait."""
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    targets = named_targets(what, session.kind)
    found = [
        session.client.send("POST", f"{paths.item(target, target.project or session.project)}/reconcile", {})
        for target in targets
    ]
    if form in ("json", "yaml"):
        emit_all(found, form)
        return 0
    for target in targets:
        out(str(target) if form == "name" else f"{target} queued")
    if not form:
        say(session.scope_commands(f"Next: rmctl get {targets[0]} -w"))
    return 0


def wait(
    context: typer.Context,
    what: Annotated[list[str], typer.Argument(metavar="KIND NAME...", help="resources, as KIND NAME or KIND/NAME")],
    goal: Annotated[
        str,
        typer.Option(
            "--for",
            metavar="CONDITION",
            help="Ready, create, delete, condition=TYPE[=STATUS] or jsonpath=EXPRESSION[=VALUE]",
        ),
    ] = "Ready",
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit, such as 90s")] = DEFAULT_TIMEOUT,
) -> int:
    """Wait for a condition. Exits 0 when it is met, 7 on timeout, 8 as soon as the resource is stalled."""
    session: Session = context.obj
    limit = seconds(timeout, "--timeout")
    form = session.output("json", "yaml", "name", "jsonpath")
    targets = named_targets(what, session.kind)
    wanted = parse_goal(goal)
    if wanted == READY:
        found = await_ready(session, targets, limit, past_canary=True)
    else:
        found = await_goal(session, targets, wanted, limit)
    if form:
        emit(found[0] if len(targets) == 1 and found else listed(found), form)
        return 0
    for document in found:
        out(f"{label(document)} {wanted}")
    if not found:
        for target in targets:
            out(f"{target} deleted")
    return 0
