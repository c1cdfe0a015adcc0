"""`rmctl server` and `rmctl version`: run a server, show its status, stop it, and print the versions."""

from __future__ import annotations

import errno
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.address import data_folder
from rmctl.cli.client.session import Session
from rmctl.cli.client.watching import Deadline
from rmctl.cli.errors import CliError, ServerRefused, TimedOut, Unreachable, UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say
from rmctl.cli.server.store_url import STORE_HELP, store_problem
from rmctl.cli.typer_app import SETTINGS
from rmctl.cli.views.wire import World
from rmctl.resources.durations import format_age, format_duration

app = typer.Typer(add_completion=False, rich_markup_mode=None, context_settings=SETTINGS)
STOP_TIMEOUT = "30s"
POLL_SECONDS = 0.1
LABELS = {"startedAt": "started", "listeners": "addresses", "queueDepth": "queue", "held": "paused"}


@app.callback(invoke_without_command=True)
def server(
    context: typer.Context,
    data: Annotated[
        Path | None, typer.Option(metavar="DIR", help="data folder [default: RM_DATA, else ~/.local/state/rmctl]")
    ] = None,
    store: Annotated[str | None, typer.Option(metavar="URL", help=f"{STORE_HELP} [default: SQLite in DIR]")] = None,
    http: Annotated[
        list[str] | None, typer.Option(metavar="ADDRESS", help="additional address for clients, HOST:PORT; repeatable")
    ] = None,
    agents: Annotated[
        list[str] | None, typer.Option(metavar="ADDRESS", help="additional address for agents, HOST:PORT; repeatable")
    ] = None,
    config: Annotated[Path | None, typer.Option(metavar="FILE", help="settings file, TOML")] = None,
    log: Annotated[
        str | None, typer.Option(metavar="json|text", help="log format [default: text on a terminal, else json]")
    ] = None,
    dev: Annotated[
        list[str] | None, typer.Option(metavar="KIND", help="run reconciles of this custom kind in this terminal")
    ] = None,
) -> int:
    """Run a server until SIGTERM. It listens on the unix sockets DIR/rmctl.sock and DIR/agents.sock."""
    if context.invoked_subcommand is not None:
        return 0
    if dev:
        from rmctl.cli.server.workbench import work

        return work(context.obj, dev)
    if store is not None and (problem := store_problem(store)):
        raise UsageProblem(f"--store: {problem}")
    run = import_module("rmctl.cli.server.main").run
    code = run(
        data=data or data_folder(),
        http=tuple(http or ()),
        agents=tuple(agents or ()),
        config=config,
        log=log,
        store=store,
    )
    return code if isinstance(code, int) else 0


@app.command("status")
def status(context: typer.Context) -> int:
    """Show the process, version, addresses and store of the server."""
    session: Session = context.obj
    form = session.output("json", "yaml", "jsonpath")
    found = session.client.get(paths.SERVER)
    if form:
        emit(found, form)
        return 0
    since = World(session.now()).since(found.get("startedAt"))
    uptime = f", up {format_duration(since)}" if since is not None else ""
    out(f"server running at {session.address}, pid {found.get('pid')}{uptime}")
    out()
    hidden = ("pid", "kind", "apiVersion", "metadata")
    out_lines(lines([(LABELS.get(key, key), _cell(value)) for key, value in found.items() if key not in hidden]))
    return 0


def list_servers(session: Session, names: list[str], form: str, *, headers: bool) -> int:
    """`rmctl get servers`."""
    found = [one for one in session.client.get(f"{paths.SERVER}/members")["items"] if not names or one["name"] in names]
    if missing := sorted(set(names) - {one["name"] for one in found}):
        raise ServerRefused(404, "NotFound", f'server "{safe(missing[0])}": not found', hint="rmctl get servers")
    if form == "name":
        out_lines([safe(one["name"]) for one in found])
    elif form not in ("", "wide"):
        emit(listed(found), form)
    else:
        world = World(session.now())
        rows = [("NAME", "STATE", "NODES", "AGE", "HEARD", "VERSION", "ADDRESS")] if headers else []
        for one in found:
            age, heard = (format_age(max(world.since(one[key]) or 0, 0)) for key in ("startedAt", "renewedAt"))
            rows.append((one["name"], one["state"], str(one["nodes"]), age, heard, one["version"], one["address"]))
        out_lines(lines(rows))
    return 0


@app.command("stop")
def stop(
    context: typer.Context,
    timeout: Annotated[str, typer.Option(metavar="DURATION", help="time limit")] = STOP_TIMEOUT,
    abort_migrations: Annotated[
        bool, typer.Option("--abort-migrations", help="first abort the moves whose jobs still run on their old nodes")
    ] = False,
) -> int:
    """Stop the server and wait until it has exited. Jobs keep running. Exits 7 on timeout.

    The next server continues the moves that are under way.
    """
    session: Session = context.obj
    limit = seconds(timeout, "--timeout")
    session.output()
    try:
        pid = session.client.get(paths.SERVER).get("pid")
    except Unreachable as error:
        if session.address.scheme != "unix" or not _absent(error):
            raise
        out(f"no server is running at {session.address}")
        return 0
    if abort_migrations:
        from rmctl.cli.client.moves import abort_all
        from rmctl.controllers.messages import counted

        aborted, left = abort_all(session, "the server stops")
        say(f"{counted(aborted, 'move')} aborted, {left} go on with the next server")
    session.client.send("POST", paths.STOP, {})
    session.client.close()
    _await_exit(session, limit, pid)
    out(f"server stopped, pid {pid}")
    say("Jobs keep running. To start the server again: rmctl server")
    return 0


def _absent(error: Unreachable) -> bool:
    """Whether no process listens, as opposed to one that does not answer."""
    return error.errno in (errno.ENOENT, errno.ECONNREFUSED)


def _has_exited(session: Session, error: Unreachable, pid: object) -> bool:
    """Whether the data folder is free. A server closes its listeners first and removes its socket last."""
    if session.address.scheme != "unix" or error.errno != errno.ECONNREFUSED:
        return _absent(error)
    from rmctl.agent.shim.processes import stat

    process = stat(pid) if isinstance(pid, int) else None
    return process is None or process.state in "ZX"


def _await_exit(session: Session, timeout: float, pid: object) -> None:
    import time

    deadline = Deadline(timeout)
    while True:
        try:
            deadline.left()
            session.client.get(paths.SERVER)
            time.sleep(POLL_SECONDS)
        except TimeoutError:
            raise TimedOut(f"the server is still running after {format_duration(timeout)}") from None
        except CliError as error:
            if isinstance(error, Unreachable):
                if _has_exited(session, error, pid):
                    return
                time.sleep(POLL_SECONDS)
        finally:
            session.client.close()


def _cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(map(str, value)) or "-"
    if isinstance(value, dict):
        return ", ".join(f"{key} {one}" for key, one in value.items()) or "-"
    return str(value)
