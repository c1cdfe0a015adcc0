"""`rmctl interrupt`: moves jobs away from machines that are to be taken away, or rehearses that."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import nodes
from rmctl.cli.errors import UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit_all
from rmctl.cli.output.terminal import out, safe, say
from rmctl.resources.instants import rfc3339, timestamp

KINDS = ("spot-interruption", "rebalance")
OUTCOMES = {"created": "interrupted", "changed": "interrupted", "unchanged": "is interrupted already"}


def interrupt(
    context: typer.Context,
    names: Annotated[list[str], typer.Argument(metavar="NODE...", help="nodes")],
    kind: Annotated[
        str,
        typer.Option(
            "--kind",
            metavar="KIND",
            help="spot-interruption, or rebalance for a machine that may be taken away",
        ),
    ] = KINDS[0],
    deadline: Annotated[
        str,
        typer.Option(
            "--deadline",
            metavar="DURATION|TIME",
            help="when the machines are taken away, such as 2m [default: unknown]",
        ),
    ] = "",
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="reason, shown with the node")] = "",
) -> int:
    """Act as if the provider had announced that it takes the machines of nodes away.

    Their jobs move to other nodes until 30 seconds before the deadline; then those that are left end. Losses do not
    count as restarts. Instances that rmctl launched are then terminated, unless they hold volumes. Other machines that
    are still there 5 minutes after the deadline take jobs again.
    """
    session: Session = context.obj
    form = session.output("json", "yaml", "name")
    if kind not in KINDS:
        raise UsageProblem(f'--kind "{kind}": must be {" or ".join(KINDS)}')
    body: dict[str, Any] = {
        "nodes": [target.name for target in nodes(names)],
        "kind": kind,
        **(_deadline(deadline) if deadline else {}),
        **({"reason": reason} if reason else {}),
    }
    items = session.client.send("POST", paths.INTERRUPT, body)["items"]
    if form:
        emit_all([item["interruption"] for item in items], form)
        return 0
    for item in items:
        out(f"node/{safe(item['node'])} {OUTCOMES.get(item['outcome'], item['outcome'])}")
    first = items[0]["node"]
    say(session.scope_commands(f"Next: rmctl get interruption/{first} -w, or rmctl uncordon {first} to withdraw it"))
    return 0


def _deadline(text: str) -> dict[str, Any]:
    """The field for a duration, which counts by the server's clock, or for a time. Raises UsageProblem."""
    try:
        return {"deadlineSeconds": seconds(text, "--in")}
    except UsageProblem:
        pass
    try:
        return {"deadline": rfc3339(timestamp(text))}
    except ValueError:
        expected = "expected a duration such as 2m, or a time such as 2026-01-31T12:00:00Z"
        raise UsageProblem(f'--deadline "{text}": {expected}') from None
