"""`rmctl demo`, and the `rmctl dev` tools for authors of custom kinds and placement plugins."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import named_targets
from rmctl.cli.errors import FOUND_DIFFERENCES, UsageError
from rmctl.cli.output.formats import emit
from rmctl.cli.output.terminal import flush_every_line, out, print_info, safe
from rmctl.cli.typer_app import command_group
from rmctl.resources.commands import command

app = command_group()
DECISIONS = ("PlacementDecision", "PlacementFailed")
HEAD = "5f2c" * 10
REPOSITORY, NUMBER = "acme/site", 12


def forge(
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="address to listen on; port 0 picks a free port")
    ] = "127.0.0.1:7070",
    head: Annotated[str, typer.Option("--head", metavar="SHA", help="head commit of the fake pull request")] = HEAD,
) -> int:
    """Run a fake GitHub REST API on this machine until Ctrl-C."""
    import uvicorn

    from rmctl.cli.demo.fake_github import FakeGitHub, Pull

    host, colon, port = listen.rpartition(":")
    if not colon or not port.isdecimal() or host not in ("127.0.0.1", "localhost"):
        raise UsageError(
            f'--listen "{listen}": expected 127.0.0.1:PORT; the fake API has no authentication and must stay local'
        )
    if not re.fullmatch("[0-9a-f]{40}", head):
        raise UsageError(f'--head "{head}": expected 40 hex digits')
    github = FakeGitHub()
    github.pulls[REPOSITORY, NUMBER] = Pull(
        NUMBER, head, {"build": "success", "test": "failure"}, ("test",), ("ada",), labels=("merge",)
    )
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, int(port)))
            listener.listen()
        except OSError as error:
            raise UsageError(f'--listen "{listen}": {error.strerror}') from None
        out(f"rmctl forge ready  http://{host}:{listener.getsockname()[1]}  {REPOSITORY}#{NUMBER} at {head}")
        print_info("Next: GITHUB_API_URL=http://… rmctl server, with passEnvironment in its settings")
        uvicorn.Server(uvicorn.Config(github.app(), log_config=None, access_log=False, lifespan="off")).run([listener])
    return 0


app.command("forge")(forge)


@app.command("replay", help="Replay a recorded placement decision. Exits 1 if the result differs.")
def replay(
    context: typer.Context,
    decision: Annotated[
        str,
        typer.Argument(metavar="DECISION", help="event ID, or job/NAME for that job's latest decision"),
    ],
) -> int:
    session: Session = context.obj
    output_format = session.output("json", "yaml")
    event = decision if decision.isascii() and decision.isdecimal() else _latest_decision_id(session, decision)
    result = session.client.get(f"{paths.ROOT}/decisions/{event}")
    if output_format:
        emit(result, output_format)
    elif result.get("equal") is None:
        out(safe(f"decision {event} cannot be replayed: {result.get('reason')}"))
    else:
        decided = result.get("decided") or {}
        out(safe(f"decision {event}: {'equal' if result['equal'] else 'not equal'}"))
        out(safe(f"  decided   {decided.get('sentence', '')}"))
        out(safe(f"  replayed  {(result.get('replayed') or {}).get('sentence', '')}"))
        if not result["equal"]:
            print_info(f"Next: {command('dev replay', event, '-o', 'json')}")
    return 0 if result.get("equal") else FOUND_DIFFERENCES


def _latest_decision_id(session: Session, word: str) -> str:
    """Return the event ID of a job's latest placement decision. Raises UsageError if there is none."""
    (target,) = named_targets([word], session.kind)
    query = {"for": f"job/{target.name}", "project": target.project or session.project}
    events: list[dict[str, Any]] = session.client.get(paths.EVENTS, query).get("items", [])
    latest = next((event for event in events if event.get("type") in DECISIONS), None)
    if latest is None:
        raise UsageError(f"{target} has no recorded placement decision")
    return str(latest["id"])


def demo(
    once: Annotated[
        bool, typer.Option("--once", help="exit once every example has reached its expected state")
    ] = False,
    data: Annotated[Path | None, typer.Option(metavar="DIR", help="demo data directory [default: .demo]")] = None,
    cloud: Annotated[bool, typer.Option("--cloud", help="run the elastic pool demo instead")] = False,
    channel: Annotated[bool, typer.Option("--channel", help="run the live channel demo instead")] = False,
) -> int:
    """Start a server, three nodes and the examples on this machine, then print events until Ctrl-C.

    With --cloud, start a server and a mock EC2 service whose instances are local agent processes. With --channel, run
    a live channel with hot spares on that service, and its backup replica on a mock OCI service.
    """
    if cloud and channel:
        raise UsageError("--cloud and --channel are different demos; choose one")
    flush_every_line()
    if channel:
        from rmctl.cli.demo.channel import run
    elif cloud:
        from rmctl.cli.demo.cloud import run
    else:
        from rmctl.cli.demo.run import run
    return run(once=once, data=data)
