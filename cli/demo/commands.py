"""`rmctl demo`, and the tools of `rmctl dev` for people who write definitions and placement plugins."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import named_targets
from rmctl.cli.errors import FOUND_DIFFERENCES, UsageProblem
from rmctl.cli.output.formats import emit
from rmctl.cli.output.terminal import out, safe, say
from rmctl.cli.typer_app import command_group

app = command_group()
DECISIONS = ("PlacementDecision", "PlacementFailed")
HEAD = "5f2c" * 10
REPOSITORY, NUMBER = "acme/site", 12


def forge(
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="the address; port 0 is any free port")
    ] = "127.0.0.1:7070",
    head: Annotated[str, typer.Option("--head", metavar="SHA", help="the head commit of its pull request")] = HEAD,
) -> int:
    """Run a fake of GitHub's REST API on this machine until Ctrl-C."""
    import uvicorn

    from rmctl.cli.demo.fake_github import FakeGitHub, Pull

    host, colon, port = listen.rpartition(":")
    if not colon or not port.isdecimal() or host not in ("127.0.0.1", "localhost"):
        raise UsageProblem(
            f'--listen "{listen}": expected 127.0.0.1:PORT; the fake has no passwords, so it is local only'
        )
    if not re.fullmatch("[0-9a-f]{40}", head):
        raise UsageProblem(f'--head "{head}": expected 40 hex digits')
    github = FakeGitHub()
    github.pulls[REPOSITORY, NUMBER] = Pull(NUMBER, head, {"build": "success", "test": "failure"}, ("test",), ("ada",))
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, int(port)))
        except OSError as error:
            raise UsageProblem(f'--listen "{listen}": {error.strerror}') from None
        out(f"rmctl forge ready  http://{host}:{listener.getsockname()[1]}  {REPOSITORY}#{NUMBER} at {head}")
        say("Next: GITHUB_API_URL=http://… rmctl server, with passEnvironment in its settings")
        uvicorn.Server(uvicorn.Config(github.app(), log_config=None, access_log=False, lifespan="off")).run([listener])
    return 0


app.command("forge")(forge)


@app.command("replay", help="Repeat a decision of the placer from the log. Exits 1 if the result differs.")
def replay(
    context: typer.Context,
    decision: Annotated[
        str,
        typer.Argument(metavar="DECISION", help="the id of the event, or job/NAME for the newest decision about a job"),
    ],
) -> int:
    session: Session = context.obj
    form = session.output("json", "yaml")
    event = decision if decision.isascii() and decision.isdecimal() else _newest(session, decision)
    found = session.client.get(f"{paths.ROOT}/decisions/{event}")
    if form:
        emit(found, form)
    elif found.get("equal") is None:
        out(safe(f"decision {event} cannot be repeated: {found.get('reason')}"))
    else:
        decided = found.get("decided") or {}
        out(safe(f"decision {event}: {'equal' if found['equal'] else 'not equal'}"))
        out(safe(f"  decided   {decided.get('sentence', '')}"))
        out(safe(f"  replayed  {(found.get('replayed') or {}).get('sentence', '')}"))
        if not found["equal"]:
            say(f"Next: rmctl dev replay {event} -o json")
    return 0 if found.get("equal") else FOUND_DIFFERENCES


def _newest(session: Session, word: str) -> str:
    """The event id of the newest decision about a job. Raises UsageProblem if there is none."""
    (target,) = named_targets([word], session.kind)
    query = {"for": f"job/{target.name}", "project": target.project or session.project}
    listed: list[dict[str, Any]] = session.client.get(paths.EVENTS, query).get("items", [])
    found = next((event for event in listed if event.get("type") in DECISIONS), None)
    if found is None:
        raise UsageProblem(f"{target} has no decision of the placer on record")
    return str(found["id"])


def demo(
    once: Annotated[
        bool, typer.Option("--once", help="exit once every example has reached its expected state")
    ] = False,
    data: Annotated[Path | None, typer.Option(metavar="DIR", help="the folder of the demo [.demo]")] = None,
    cloud: Annotated[bool, typer.Option("--cloud", help="show a pool that buys its machines instead")] = False,
) -> int:
    """Start a server, three nodes and the examples on this machine, then print events until Ctrl-C stops them all.

    With --cloud, start a server and a local EC2, whose machines are agents on this machine.
    """
    if cloud:
        from rmctl.cli.demo.cloud import run
    else:
        from rmctl.cli.demo.run import run
    return run(once=once, data=data)
