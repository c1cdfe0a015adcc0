"""`rmctl node` and `rmctl cordon`: add nodes, declare them lost, close them to new jobs."""

from __future__ import annotations

import shlex
from typing import Annotated, Any

import typer

from rmctl.api.listeners import is_loopback
from rmctl.cli.agent_options import check_address, check_capability, check_capacity, parse_label
from rmctl.cli.client import paths
from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.kinds import NODE
from rmctl.cli.client.patching import change, patch_all, print_changed
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target, nodes, wire_name
from rmctl.cli.errors import ServerRefused
from rmctl.cli.output.formats import emit_json
from rmctl.cli.output.terminal import out, safe, say, warn
from rmctl.cli.typer_app import command_group
from rmctl.cli.views.wire import ready
from rmctl.resources.instants import rfc3339

CONFLICT = 409
EXISTS = (
    "node/{name} exists: once this token is used, the node's present agent cannot connect again. "
    "For another machine, use another name"
)
LOCAL_ONLY = "Only this machine can reach the server. For other machines, start the server with --agents HOST:PORT."
LOST = "rmctl/lost"
LOST_REASON = "rmctl/lost-reason"
app = command_group()
Name = Annotated[str, typer.Argument(metavar="NAME", help="name of the node")]
Pool = Annotated[str, typer.Option("--pool", metavar="POOL", help="pool of the node [default: default]")]
Labels = Annotated[list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="label of the node; repeatable")]
Names = Annotated[list[str], typer.Argument(metavar="NODE...", help="nodes")]


@app.command("token")
def token(context: typer.Context, name: Name, pool: Pool = "", label: Labels = None) -> int:
    """Create and print a join token, which admits one node once."""
    session: Session = context.obj
    answer = _issue_token(session, name, pool, label or [])
    if session.output("json"):
        emit_json(answer)
    else:
        out(safe(str(answer["token"])))
    return 0


@app.command("join")
def join(
    context: typer.Context,
    name: Name,
    pool: Pool = "",
    label: Labels = None,
    capacity: Annotated[str, typer.Option(metavar="VCPU", help="capacity of the node [default: all CPUs]")] = "",
    capability: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="capability that jobs may require; repeatable")
    ] = None,
    zone: Annotated[str, typer.Option(metavar="ZONE", help="availability zone of the node")] = "",
    address: Annotated[str, typer.Option(metavar="HOST", help="IP address or host name of the node's jobs")] = "",
) -> int:
    """Print the command that starts the agent of a new node, with its join token."""
    session: Session = context.obj
    form = session.output("json")
    for check, given in ((check_capacity, capacity), (check_address, address)):
        if given:
            check(given)
    for provided in capability or ():
        check_capability(provided)
    answer = _issue_token(session, name, pool, label or [])
    words = ["rmctl", "agent", "--node", name]
    own = (("--pool", pool), ("--capacity", capacity), ("--zone", zone), ("--address", address))
    for flag, value in (*own, *(("--capability", provided) for provided in capability or ())):
        words += [flag, value] if value else []
    doors = [str(door) for door in answer.get("agents") or ()]
    server = next((door for door in doors if not door.startswith("unix:")), doors[0] if doors else "")
    server = ",".join(answer.get("servers", ())) or server
    words += ["--server", server] if server else []
    command = f"RM_JOIN_TOKEN={shlex.quote(str(answer['token']))} {shlex.join(words)}"
    if form:
        emit_json({**answer, "command": command})
    else:
        out(safe(command))
        say("Run this on the new node. The token works once.")
        if doors and all(map(_is_local, doors)):
            say(LOCAL_ONLY)
    return 0


@app.command("lost")
def lost(
    context: typer.Context,
    name: Name,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="reason, stored with the node")] = "",
) -> int:
    """Declare that a silent node will not return, so that all of its jobs are placed on other nodes."""
    session: Session = context.obj
    target = Target(NODE, wire_name(NODE, name))
    found = fetch(session, target)
    state = ready(found)
    if state.status == "True":
        raise ServerRefused(
            CONFLICT,
            "Conflict",
            f"{target} is not silent ({state.reason})",
            hint=f"rmctl cordon {name} stops placing jobs on it",
        )
    annotations = {LOST: rfc3339(session.now()), LOST_REASON: reason or None}
    written = change(session, target, {"metadata": {"annotations": annotations}})
    form = session.output("json", "yaml", "name")
    return print_changed(form, [target], [written], "declared lost", "rmctl get {target} -w")


def _is_local(door: str) -> bool:
    """Whether only agents on the server's machine can reach this address."""
    return door.startswith("unix:") or is_loopback(door.removeprefix("tls://").rpartition(":")[0].strip("[]"))


def _issue_token(session: Session, name: str, pool: str, labels: list[str]) -> dict[str, Any]:
    body: dict[str, Any] = {"node": wire_name(NODE, name), "labels": dict(map(parse_label, labels))}
    if pool:
        body["pool"] = pool
    answer: dict[str, Any] = session.client.send("POST", paths.TOKENS, body)
    if answer.get("nodeExists"):
        warn(EXISTS.format(name=name))
    return answer


def cordon(
    context: typer.Context,
    names: Names,
    reason: Annotated[str | None, typer.Option("--reason", metavar="TEXT", help="reason, shown with the node")] = None,
) -> int:
    """Stop placing jobs on nodes. Jobs that run there keep running."""
    return patch_all(
        context.obj, nodes(names), {"cordoned": True, "cordonReason": reason}, "cordoned", "rmctl uncordon {name}"
    )
