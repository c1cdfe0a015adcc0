"""`rmctl config`: the users of a server, and the contexts of this client."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.address import Address, parse_address
from rmctl.cli.client.contexts import contexts_file, read_token, write_private
from rmctl.cli.client.session import Session
from rmctl.cli.errors import BadEnvironment, ServerRefused, UsageProblem
from rmctl.cli.output.durations import seconds
from rmctl.cli.output.formats import emit, emit_json, listed
from rmctl.cli.output.tables import lines
from rmctl.cli.output.terminal import out, out_lines, safe, say
from rmctl.cli.typer_app import command_group
from rmctl.cli.views.wire import World

app = command_group()
Name = Annotated[str, typer.Argument(metavar="NAME", help="name of the user, as recorded in the audit log")]
ContextName = Annotated[str, typer.Argument(metavar="NAME", help="name of the context")]
Role = Annotated[str, typer.Option("--role", metavar="ROLE", help="viewer, operator or admin")]
Lifetime = Annotated[str, typer.Option("--ttl", metavar="DURATION", help="lifetime [default: unlimited]")]
SERVER_NAME = "server.rmctl"
"""A name in every server certificate, whatever the address of the server is."""
LOCAL = "local"
"""`rmctl config use local` selects no context: the socket in the default data folder."""


@app.command("token")
def token(context: typer.Context, name: Name, role: Role, ttl: Lifetime = "") -> int:
    """Create and print an API token. The user's previous token stops working.

    With -p PROJECT, which can be repeated, the token is limited to those projects.
    """
    session: Session = context.obj
    form = session.output("json")
    answer = _issue(session, name, role, ttl, _named_projects(session))
    if form:
        emit_json(answer)
    else:
        out(safe(str(answer["token"])))
    return 0


@app.command("certificate")
def certificate(
    context: typer.Context,
    name: Name,
    role: Role,
    to: Annotated[Path, typer.Option("--to", metavar="FILE", help="file to write; must not exist")],
    ttl: Annotated[str, typer.Option("--ttl", metavar="DURATION", help="lifetime [default: one year]")] = "",
) -> int:
    """Create a client certificate, and write it with its key to a file that only you can read.

    With -p PROJECT, which can be repeated, the certificate is limited to those projects.
    """
    session: Session = context.obj
    session.output()
    if to.exists():
        raise UsageProblem(f"{to}: already exists")
    answer = _issue(session, name, role, ttl, _named_projects(session), certificate=True)
    write_private(to, answer["key"] + answer["certificate"])
    out(f"certificate and key of {safe(name)} ({role}) written to {to}")
    return 0


@app.command("users")
def users(context: typer.Context) -> int:
    """List the users with their roles, tokens and certificates."""
    session: Session = context.obj
    form = session.output("json", "yaml", "jsonpath")
    answer = session.client.get(paths.USERS)
    if form:
        emit(answer, form)
        return 0
    if not answer["items"]:
        say("no users; `rmctl config token NAME --role ROLE` adds one")
        return 0
    world = World(session.now())
    rows = [
        (one["name"], one["role"], one["shows"], world.age(one["createdAt"]), one.get("expiresAt", "-"))
        for one in answer["items"]
    ]
    table: list[tuple[str, ...]] = [("NAME", "ROLE", "CREDENTIAL", "AGE", "EXPIRES"), *rows]
    if any("projects" in one for one in answer["items"]):
        column = ["PROJECTS", *(",".join(one.get("projects", ["<all>"])) for one in answer["items"])]
        table = [(*row, cell) for row, cell in zip(table, column, strict=True)]
    out_lines(lines(table))
    return 0


@app.command("revoke")
def revoke(context: typer.Context, name: Name) -> int:
    """Revoke a user's tokens and certificates."""
    session: Session = context.obj
    session.output()
    session.client.send("DELETE", f"{paths.USERS}/{name}")
    out(f"{safe(name)} revoked")
    return 0


@app.command("authority")
def authority(context: typer.Context) -> int:
    """Print the certificate of the server's CA, as PEM."""
    session: Session = context.obj
    session.output()
    out_lines(str(session.client.get(paths.AUTHORITY)["pem"]).splitlines())
    return 0


@app.command("kubeconfig")
def kubeconfig(
    context: typer.Context,
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="name of the user")] = "kubectl",
    role: Role = "admin",
    ttl: Lifetime = "",
    limited: Annotated[bool, typer.Option("--limited", help="limit the token to the projects given with -p")] = False,
) -> int:
    """Print a kubeconfig with a new token. The user's previous token, and a kubeconfig with it, stop working."""
    session: Session = context.obj
    session.output()
    projects = _named_projects(session)
    if limited and not projects:
        raise UsageProblem("--limited: requires at least one -p PROJECT")
    listener = _tcp_address(session)
    answer = _issue(session, name, role, ttl, projects if limited else [])
    text = _kubeconfig(listener, name, str(answer["token"]), _authority(session), session.project)
    out_lines(text.splitlines())
    say("It contains a token: store it in a file that only you can read.")
    if projects and not limited:
        say("The token is valid for all projects: -p only sets the default namespace. Add --limited to limit it.")
    if answer.get("replaced"):
        say(f"The previous token of {safe(name)} has stopped working, and so has a kubeconfig with it.")
        say("To keep one kubeconfig for each machine, give each a name of its own with --name.")
    return 0


@app.command("contexts")
def contexts(context: typer.Context) -> int:
    """List the contexts. A star marks the current one."""
    session: Session = context.obj
    form = session.output("json", "yaml", "jsonpath")
    document = _read_contexts()
    current = document.get("current-context")
    found = sorted(document.get("contexts", {}).items())
    if form:
        emit(listed([_public_fields(name, entry, current) for name, entry in found]), form)
        return 0
    if not found:
        say("no contexts; `rmctl config add NAME --address ADDRESS` adds one")
        return 0
    rows = [
        ("*" if name == current else "", name, str(entry.get("server", "-")), str(entry.get("project", "-")))
        for name, entry in found
    ]
    out_lines(lines([("", "NAME", "SERVER", "PROJECT"), *rows]))
    return 0


@app.command("add")
def add(
    context: typer.Context,
    name: ContextName,
    address: Annotated[
        str, typer.Option("--address", metavar="ADDRESS", help="address of the server: https://HOST:PORT or unix:PATH")
    ],
    token_file: Annotated[Path | None, typer.Option(metavar="FILE", help="file that contains the token")] = None,
    certificate_file: Annotated[
        Path | None, typer.Option("--certificate", metavar="FILE", help="client certificate and key, PEM")
    ] = None,
    authority_file: Annotated[
        Path | None, typer.Option("--authority", metavar="FILE", help="certificate of the server's CA, PEM")
    ] = None,
    default_project: Annotated[
        str, typer.Option("--default-project", metavar="NAME", help="project to use with this context")
    ] = "",
) -> int:
    """Add a context: a name for a server, with the credentials for it."""
    session: Session = context.obj
    session.output()
    parse_address(address)
    entry: dict[str, str] = {"server": address}
    if default_project:
        entry["project"] = default_project
    if token_file is not None:
        entry["token"] = read_token(token_file)
        if not entry["token"]:
            raise UsageProblem(f"--token-file {token_file}: is empty")
    for key, path in (("certificate", certificate_file), ("authority", authority_file)):
        if path is not None:
            entry[key] = str(path.absolute())
    document = _read_contexts()
    document.setdefault("contexts", {})[name] = entry
    current = document.setdefault("current-context", name) == name
    _write_contexts(document)
    out(f"context {safe(name)} added to {contexts_file()}" + (" and selected" if current else ""))
    return 0


@app.command("use")
def use(context: typer.Context, name: ContextName) -> int:
    """Select the context for later calls; `local` is the server of this machine."""
    session: Session = context.obj
    session.output()
    document = _read_contexts()
    if name in document.get("contexts", {}):
        document["current-context"] = name
        _write_contexts(document)
        out(f"using context {safe(name)}")
        return 0
    if name != LOCAL:
        raise _unknown_context(name)
    if document.pop("current-context", None) is not None:
        _write_contexts(document)
    out("using the server of this machine")
    return 0


@app.command("remove")
def remove(context: typer.Context, name: ContextName) -> int:
    """Remove a context. Its token stays valid until it is revoked."""
    session: Session = context.obj
    session.output()
    document = _read_contexts()
    if document.get("contexts", {}).pop(name, None) is None:
        raise _unknown_context(name)
    current = document.get("current-context") == name
    if current:
        del document["current-context"]
    _write_contexts(document)
    out(f"context {safe(name)} removed" + ("; rmctl uses the server of this machine" if current else ""))
    return 0


def _kubeconfig(listener: str, user: str, token: str, authority: str, project: str) -> str:
    """A kubeconfig. kubectl sends no token over plain HTTP, so the address contains it there too."""
    secure = listener.startswith("https://")
    cluster: dict[str, Any] = {"server": listener}
    account: dict[str, Any] = {"token": token}
    if secure:
        from base64 import b64encode

        cluster |= {
            "certificate-authority-data": b64encode(authority.encode()).decode(),
            "tls-server-name": SERVER_NAME,
        }
    else:
        cluster["server"] = listener.replace("://", f"://{user}:{token}@", 1)
    quoted = {key: json.dumps(value) for key, value in {**cluster, **account}.items()}
    name = json.dumps(user)  # a name such as 2026 or no is not text without quotes
    return "\n".join(
        [
            "apiVersion: v1",
            "kind: Config",
            "current-context: rmctl",
            "contexts:",
            "  - name: rmctl",
            f"    context: {{cluster: rmctl, user: {name}, namespace: {json.dumps(project)}}}",
            "clusters:",
            "  - name: rmctl",
            "    cluster:",
            *(f"      {key}: {quoted[key]}" for key in cluster),
            "users:",
            f"  - name: {name}",
            "    user:",
            *(f"      {key}: {quoted[key]}" for key in account),
        ]
    )


def _named_projects(session: Session) -> list[str]:
    """The projects on the command line. The default project of a context does not limit a new token."""
    flags = session.flags
    return [] if flags.project is None else [*flags.earlier_projects, flags.project]


def _issue(
    session: Session, name: str, role: str, ttl: str, projects: list[str], *, certificate: bool = False
) -> dict[str, Any]:
    body: dict[str, Any] = {"name": name, "role": role, "certificate": certificate}
    if projects:
        body["projects"] = projects
    if ttl:
        body["ttlSeconds"] = seconds(ttl, "--ttl")
    return session.client.send("POST", paths.USERS, body)


def _tcp_address(session: Session) -> str:
    """The address of a TCP listener, with TLS if possible. Raises BadEnvironment if the server has none."""
    found = [str(one) for one in session.client.get(paths.SERVER).get("listeners") or ()]
    chosen = next((one for scheme in ("https://", "http://") for one in found if one.startswith(scheme)), None)
    if chosen is None:
        raise BadEnvironment(
            "the server has no TCP listener, which kubectl needs",
            hint="restart it with `rmctl server --http 127.0.0.1:7077`",
        )
    return reachable_address(chosen, session.address)


def reachable_address(listener: str, called: Address) -> str:
    """The listener's address; if it listens everywhere, with the host name by which this call reached the server."""
    import socket

    host = socket.gethostname() if called.is_local else called.host
    for anywhere in ("://0.0.0.0:", "://[::]:"):
        listener = listener.replace(anywhere, f"://{host}:")
    return listener


def _authority(session: Session) -> str:
    try:
        return str(session.client.get(paths.AUTHORITY)["pem"])
    except ServerRefused as refused:
        if refused.code != 404:
            raise
        return ""


def _unknown_context(name: str) -> UsageProblem:
    return UsageProblem(f'{contexts_file()} has no context "{name}"', hint="rmctl config contexts")


def _public_fields(name: str, entry: dict[str, Any], current: object) -> dict[str, Any]:
    """A context without its token."""
    shown: dict[str, Any] = {
        key: entry[key] for key in ("server", "project", "certificate", "authority") if key in entry
    }
    return {"name": name, "current": name == current, **shown}


def _read_contexts() -> dict[str, Any]:
    import tomllib

    try:
        return tomllib.loads(contexts_file().read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise UsageProblem(f"{contexts_file()}: {error}") from None


def _write_contexts(document: dict[str, Any]) -> None:
    """Write the contexts as TOML, whose strings may be written as in JSON."""
    text = [f"current-context = {json.dumps(document['current-context'])}"] if document.get("current-context") else []
    for name, entry in document.get("contexts", {}).items():
        text += ["", f"[contexts.{json.dumps(name)}]"]
        text += [f"{key} = {json.dumps(value)}" for key, value in entry.items()]
    path = contexts_file()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    beside = path.with_name(path.name + ".new")
    beside.unlink(missing_ok=True)
    write_private(beside, "\n".join(text) + "\n")
    beside.replace(path)
