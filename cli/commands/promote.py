"""`rmctl promote`: continue a rollout past its canary pause, or after a halt."""

from __future__ import annotations

from typing import Annotated

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import bundle_or_targets
from rmctl.cli.client.waiting import DEFAULT_TIMEOUT, await_ready
from rmctl.cli.errors import UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit_all
from rmctl.cli.output.terminal import out, say

PROMOTABLE = ("bundle", "node-service")


def promote(
    context: typer.Context,
    what: Annotated[
        list[str],
        typer.Argument(
            metavar="KIND NAME...", help="bundles or node services, as KIND NAME or KIND/NAME, or a single BUNDLE"
        ),
    ],
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="wait until the rollout is complete")] = False,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit of --wait")] = DEFAULT_TIMEOUT,
) -> int:
    """Continue a rollout that is paused after its canary, or has halted.

    A halted rollout goes on without the jobs that it was waiting for. With --wait, exits 7 on timeout and 8 as soon as
    a resource is stalled.
    """
    session: Session = context.obj
    limit = seconds(timeout, "--timeout")
    form = session.output("json", "yaml", "name")
    targets = bundle_or_targets(what, session.kind)
    for target in targets:
        if target.kind.name not in PROMOTABLE:
            raise UsageProblem(f"{target}: only bundles and node services can be promoted")
    results = []
    for target in targets:
        result = session.client.send("POST", f"{paths.item(target, target.project or session.project)}/promote", {})
        results.append(result)
        if form == "name":
            out(str(target))
        elif not form:
            out(f"{target} {'promoted' if result['outcome'] == 'promoted' else 'unchanged: nothing to promote'}")
    if form in ("json", "yaml"):
        emit_all(results, form)
    if wait:
        await_ready(session, targets, limit)
    elif not form and any(result["outcome"] == "promoted" for result in results):
        say(session.scope_commands(f"Next: rmctl wait {targets[0]}"))
    return 0
