"""`rmctl secret`: values that only jobs can read."""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.errors import BadManifest, Problem, UsageProblem
from rmctl.cli.output.formats import emit, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say, warn
from rmctl.cli.typer_app import command_group
from rmctl.cli.views.wire import World
from rmctl.resources.names import label_problem
from rmctl.resources.records.messages import abridged

app = command_group()
MAX_BYTES = 64 * 1024
MIN_MASKED_CHARACTERS = 6
"""Shorter values are not masked in logs, since they also occur in ordinary text."""
MAX_NAMED_USERS = 3
HEADER = ("SECRET", "KEY", "DIGEST", "AGE", "USED BY")

Name = Annotated[str, typer.Argument(metavar="NAME", help="name of the secret")]


@app.command("set")
def set_(
    context: typer.Context,
    name: Name,
    key: Annotated[str, typer.Argument(metavar="KEY", help="key in the secret")],
) -> int:
    """Store a value, read from stdin or a hidden prompt. A trailing newline is removed."""
    session: Session = context.obj
    form = session.output("json")
    path = _path(session, name, key)
    value = _read_value(f"{name} {key}")
    answer = session.client.send("PUT", path, {"value": value})
    if form:
        emit(answer, form)
        return 0
    out(safe(f"secret/{name} {key} {answer.get('outcome')}"))
    if len(value) < MIN_MASKED_CHARACTERS:
        warn(f"the value is shorter than {MIN_MASKED_CHARACTERS} characters, so it is not masked in logs")
    say(f"Jobs get the value when they next start, with secretEnv: {{NAME: {{secret: {name}, key: {key}}}}}")
    return 0


@app.command("list")
def list_(context: typer.Context) -> int:
    """List the secrets of a project: their keys, and a digest that changes with the value."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    found = session.client.get(_path(session)).get("items", [])
    if form:
        emit(listed(found), form)
        return 0
    if not found:
        say(f"no secrets in project {session.project}")
        return 0
    around = World(session.now())
    out_lines(lines([HEADER, *(_cells(one, around) for one in found)]))
    return 0


@app.command("delete")
def delete(
    context: typer.Context,
    name: Name,
    key: Annotated[str, typer.Argument(metavar="[KEY]", help="key to delete [default: all]")] = "",
) -> int:
    """Delete a secret, or one key of it. Running jobs keep the value, but cannot restart or move without it."""
    session: Session = context.obj
    form = session.output("json")
    answer = session.client.send("DELETE", _path(session, name, key))
    if form:
        emit(answer, form)
    else:
        out(safe(f"secret/{name} {key + ' ' if key else ''}deleted"))
    return 0


def _path(session: Session, name: str = "", key: str = "") -> str:
    problem = label_problem(name) if name else None
    if problem:
        raise UsageProblem(f'secret name "{safe(name)}": {problem}')
    if key and not key.replace("-", "").replace("_", "").replace(".", "").isalnum():
        raise UsageProblem(f'key "{safe(key)}": only letters, digits, hyphens, dots and underscores are allowed')
    parts = [part for part in (name, key) if part]
    return "/".join([f"{paths.ROOT}/namespaces/{session.project}/secrets", *parts])


def _read_value(what: str) -> str:
    """A value from stdin; on the command line other users could see it. Raises BadManifest."""
    if sys.stdin is not None and sys.stdin.isatty():
        from getpass import getpass

        return _decode(getpass(f"Value of {what}: ").encode())
    data = sys.stdin.buffer.read(MAX_BYTES + 2) if sys.stdin is not None else b""
    return _decode(data)


def _decode(data: bytes) -> str:
    data = data.removesuffix(b"\n").removesuffix(b"\r")
    if not data:
        raise BadManifest([Problem("stdin", "the value is empty")])
    if len(data) > MAX_BYTES:
        raise BadManifest([Problem("stdin", f"the value is larger than {MAX_BYTES} bytes")])
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise BadManifest([Problem("stdin", f"not UTF-8 at byte {error.start}")]) from None


def _cells(one: dict[str, Any], around: World) -> tuple[str, ...]:
    used = abridged(one.get("usedBy") or (), MAX_NAMED_USERS)
    digest = "value missing" if one.get("missing") else str(one.get("digest", ""))
    return (str(one.get("name")), str(one.get("key")), digest, around.age(one.get("setAt")), used or "-")
