"""`rmctl port-forward`: makes a job's TCP ports reachable on this machine."""

from __future__ import annotations

import os
import sys
from typing import Annotated

import typer

from rmctl.cli.client.fetching import find_job
from rmctl.cli.client.session import Session
from rmctl.cli.client.tunnels import Tunnels, parse_forward
from rmctl.cli.commands.exec import read_stdin
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import out


def port_forward(
    context: typer.Context,
    job: Annotated[str, typer.Argument(metavar="JOB", help="the job, or a bundle with one job")],
    ports: Annotated[
        list[str], typer.Argument(metavar="[LOCAL:]PORT...", help="the job's port; :PORT picks a free local port")
    ],
    stdio: Annotated[bool, typer.Option("--stdio", help="connect stdin and stdout, as an SSH ProxyCommand")] = False,
) -> int:
    """Forward connections from 127.0.0.1 to a job's TCP ports until interrupted.

    A failed connection is reset and reported, and later ones are still accepted. Exits 3 if the job is not running at
    the start, is deleted, or may not be entered, and 5 if a local port is in use.
    """
    session: Session = context.obj
    session.output()
    forwards = [parse_forward(word) for word in ports]
    if stdio and (len(ports) > 1 or ":" in ports[0]):
        raise UsageError(f'--stdio takes one port of the job and no local port, got "{" ".join(ports)}"')
    with Tunnels(session, find_job(session, job)) as tunnels:
        if stdio:
            tunnels.relay(forwards[0].port, read_stdin, _write, _close_stdout)
            return 0
        out("\n".join([tunnels.listen(forward) for forward in forwards]))
        sys.stdout.flush()
        raise tunnels.refusals.get()


def _write(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def _close_stdout() -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
