"""`rmctl delete`: deletes resources and waits for their cleanup, or skips it with --force."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import select_targets
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, named_targets, target_named
from rmctl.cli.client.targets import targets as parse_targets
from rmctl.cli.client.waiting import DEFAULT_TIMEOUT, Gone, await_goal
from rmctl.cli.errors import ServerRefused, UsageProblem
from rmctl.cli.manifests.documents import load
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, say

NOT_FOUND, CONFLICT = 404, 409


def delete(
    context: typer.Context,
    what: Annotated[
        list[str] | None, typer.Argument(metavar="[KIND NAME...]", help="KIND NAME... or KIND/NAME...")
    ] = None,
    files: Annotated[
        list[str] | None,
        typer.Option(
            "-f", "--filename", metavar="FILE", help="delete the resources in this file or directory; repeatable"
        ),
    ] = None,
    selector: Annotated[
        str | None,
        typer.Option("-l", "--selector", metavar="SELECTOR", help="delete the resources of KIND with these labels"),
    ] = None,
    recursive: Annotated[bool, typer.Option("-R", "--recursive", help="include subdirectories")] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="wait until the resources are deleted")] = True,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit of --wait")] = DEFAULT_TIMEOUT,
    dry_run: Annotated[str, typer.Option("--dry-run", metavar="server", help="check, but delete nothing")] = "",
    ignore_not_found: Annotated[
        bool,
        typer.Option(
            "--ignore-not-found/--no-ignore-not-found", show_default=False, help="succeed if a resource does not exist"
        ),
    ] = False,
    uid: Annotated[str, typer.Option(metavar="UID", help="delete only if the UID matches")] = "",
    force: Annotated[bool, typer.Option("--force", help="delete now and ignore finalizers")] = False,
    reason: Annotated[
        str, typer.Option("--reason", metavar="TEXT", help="reason for the audit log; required with --force")
    ] = "",
) -> int:
    """Delete resources, after stopping their jobs. Exits 3 if a named resource does not exist, 7 on timeout."""
    session: Session = context.obj
    limit = seconds(timeout, "--timeout")
    if dry_run not in ("", "server"):
        raise UsageProblem(f'--dry-run "{dry_run}": must be server')
    if force and dry_run:
        raise UsageProblem("--force and --dry-run cannot be combined")
    if force and not reason:
        raise UsageProblem("--force requires --reason, which is recorded in the audit log")
    form = session.output("json", "yaml", "name")
    if selector is None:
        targets = _targets(session, what or [], files or [], recursive)
    elif files:
        raise UsageProblem("-l and -f cannot be combined")
    else:
        targets = _selected(session, what or [], selector)
        ignore_not_found = True  # a selected resource may be deleted by someone else meanwhile
    if uid and len(targets) != 1:
        raise UsageProblem("--uid allows only one resource")
    if force:
        return _force_delete(session, targets, uid, reason, form)
    asked, missing, refused = _request_deletion(session, targets, uid, dry_run=bool(dry_run))
    going = asked
    while wait and going and not dry_run:
        await_goal(session, going, Gone(), limit)
        left = [target for target, _ in refused]  # a pool can go once the bundles of the same file have gone
        going, gone, refused = _request_deletion(session, left, uid, dry_run=False)
        asked, missing = asked + going, missing + gone
    outcome = "would be deleted" if dry_run else "deleted" if wait else "is being deleted"
    if form in ("json", "yaml"):
        items = [{"kind": target.kind.name, "name": target.name, "outcome": outcome} for target in asked]
        if not missing or ignore_not_found:
            emit({"items": items}, form)
    else:
        for target in asked:
            out(str(target) if form == "name" else f"{target} {outcome}")
    if refused:
        raise refused[0][1]
    if missing and not ignore_not_found:
        raise missing[0]
    return 0


def _targets(session: Session, what: list[str], files: list[str], recursive: bool) -> list[Target]:
    if bool(what) == bool(files):
        raise UsageProblem("nothing to delete: give KIND NAME, KIND/NAME or -f FILE", hint="rmctl delete --help")
    if what:
        return named_targets(what, session.kind)
    found = []
    for manifest in load(files, recursive=recursive):
        kind = session.kind(manifest.kind)
        found.append(target_named(kind, manifest.name, manifest.project))
    return found[::-1]


def _selected(session: Session, what: list[str], selector: str) -> list[Target]:
    if not what:
        raise UsageProblem("-l requires a kind", hint="rmctl delete bundles -l KEY=VALUE")
    kinds = parse_targets(what, session.kind)
    if any(target.name for target in kinds):
        raise UsageProblem("a selector cannot be combined with a name")
    return [target for asked in kinds for target in select_targets(session, asked.kind, selector)]


def _request_deletion(
    session: Session, targets: list[Target], uid: str, *, dry_run: bool
) -> tuple[list[Target], list[ServerRefused], list[tuple[Target, ServerRefused]]]:
    """The targets that are being deleted, an error for each that does not exist, and those that are in use.

    Raises any other error.
    """
    body: dict[str, Any] = {"kind": "DeleteOptions", "apiVersion": "v1"}
    if uid:
        body["preconditions"] = {"uid": uid}
    if dry_run:
        body["dryRun"] = ["All"]
    asked, missing, refused = [], [], []
    for target in targets:
        try:
            session.client.send("DELETE", paths.item(target, target.project or session.project), body)
        except ServerRefused as error:
            if error.code == CONFLICT:
                refused.append((target, error))
            elif error.code == NOT_FOUND:
                missing.append(error)
            else:
                raise
        else:
            asked.append(target)
    return asked, missing, refused


def _force_delete(session: Session, targets: Sequence[Target], uid: str, reason: str, form: str) -> int:
    """Delete resources without their cleanup, and print what they leave behind. Raises the first error."""
    answers = []
    for target in targets:
        path = f"{paths.item(target, target.project or session.project)}/removal"
        body = {"reason": reason, **({"uid": uid} if uid else {})}
        answer = session.client.send("POST", path, body)
        answers.append(answer)
        if not form:
            out(f"{target} deleted without cleanup")
            out_lines(f"  {line}" for line in lines([_cells(one) for one in answer.get("left") or ()]))
        elif form == "name":
            out(str(target))
    if form in ("json", "yaml"):
        emit({"items": answers}, form)
    elif not form and any(answer.get("left") for answer in answers):
        say("The items listed may still exist. Next: rmctl audit capacity")
    return 0


def _cells(left: dict[str, Any]) -> tuple[str, ...]:
    if "effect" in left:
        return (str(left.get("of")), f"{left.get('kind')} {left.get('state')}", str(left.get("target") or "-"))
    return (str(left.get("of")), f"instance {left.get('instance')}, pid {left.get('pid')}", str(left.get("node")))
