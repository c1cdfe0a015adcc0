"""Checks and installs settings and definitions."""

from __future__ import annotations

import json
import os
import pwd
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from rmctl.cli.setup.host.env_files import parse_env
from rmctl.cli.setup.host.server_api import open_response
from rmctl.cli.setup.host.system import (
    StepFailed,
    ensure_file,
    ensure_link,
    env_file,
    read,
    run,
    run_in_unit,
    run_step,
    unit_properties,
)
from rmctl.resources.installation import (
    ADD_SERVER_USER,
    CONFIGURATION,
    DEFINITION_DIRECTORIES,
    DEFINITIONS,
    SERVER_DATA,
)

LIKE_THE_SERVER = ("ProtectSystem=strict", "ProtectHome=yes", "PrivateTmp=yes", "NoNewPrivileges=yes")
# Definitions that were copied there by hand are set aside.
LINK_DEFINITIONS = """
[ "$(readlink "$2")" != "$1" ] || exit 0
mkdir -p "${2%/*}"
ln -sfT "$1" "$2.new"
[ ! -e "$2" ] || mv -T --backup=numbered "$2" "$2.previous"
mv -T "$2.new" "$2"
"""


def check(release: str, files: dict[str, str], definitions: dict[str, str] | None) -> list[str]:
    """Return what is wrong with a change."""
    return _run_preflight(release, files, definitions, opens_repository=False)


def try_backup_repository(release: str, files: dict[str, str]) -> str | None:
    """Return why the server could not open its backup repository after a change."""
    return next(iter(_run_preflight(release, files, None, opens_repository=True)), None)


def _run_preflight(
    release: str, files: dict[str, str], definitions: dict[str, str] | None, *, opens_repository: bool
) -> list[str]:
    """The release judges a copy of /etc/rmctl that is mounted in its place."""
    run_step(ADD_SERVER_USER)
    with tempfile.TemporaryDirectory(dir="/run") as scratch:
        candidate = Path(scratch + CONFIGURATION)
        candidate.parent.mkdir()
        Path(CONFIGURATION).mkdir(exist_ok=True)
        run("cp", "--archive", f"{CONFIGURATION}/.", candidate)
        replace_files(files, scratch)
        if definitions is not None:
            _store_definitions(Path(scratch + DEFINITIONS), definitions)
        properties = (
            *LIKE_THE_SERVER,
            f"User={server_account().pw_name}",
            f"BindReadOnlyPaths={candidate}:{CONFIGURATION}",
            f"EnvironmentFile=-{scratch}{env_file('server')}",
        )
        arguments = {
            "env": read(candidate / "server.env"),
            "has_definitions": definitions is not None,
            "opens_repository": opens_repository,
        }
        program = (f"{release}/bin/python", "-I", "-m", "rmctl.cli.setup.preflight")
        problems: list[str] = json.loads(run_in_unit(properties, program, json.dumps(arguments)).splitlines()[-1])
        return problems


def plan_definitions(data: str, definitions: dict[str, str]) -> dict[str, Any]:
    """Return the running server's plan for definitions that are not installed, with its `warnings`."""
    with tempfile.TemporaryDirectory(dir="/run") as scratch:  # the server has a /tmp of its own
        staged = Path(scratch, "definitions")
        _store_definitions(staged, definitions)
        with open_response(data, f"plan?{urlencode({'definitions': staged})}", post=True) as response:
            document: dict[str, Any] = json.loads(response.read().decode().replace(f"{staged}/", ""))
            if response.status >= 400:
                raise StepFailed(f"with the new definitions, {document.get('message')}")
            return document


def replace_files(files: Mapping[str, str | None], root: str = "") -> dict[str, str | None]:
    """Write files in order, or with None remove them. Return the argument that undoes it."""
    previous = {}
    for name, text in files.items():
        path = Path(root + name)
        previous[name] = read(path) if path.exists() else None
        if text is None:
            path.unlink(missing_ok=True)
        elif not name.startswith(CONFIGURATION):
            ensure_file(path, text)
        elif name in (str(env_file("server")), str(env_file("agent"))):
            ensure_file(path, text, 0o600)
        else:
            if path.exists() and read(path) != text:  # it may be the only copy of a backup's password
                ensure_file(path.with_name(f"{path.name}.previous"), read(path), 0o600)
            ensure_file(path, text, 0o640, server_account().pw_gid)
            Path(root + CONFIGURATION).chmod(0o755)
    return previous


def server_account() -> pwd.struct_passwd:
    return pwd.getpwnam(unit_properties("server")["User"] or "rmctl")


def read_installed_definitions() -> dict[str, str]:
    return read_definitions(_definitions_home())


def read_definitions(root: Path) -> dict[str, str]:
    return {name: read(root / name) for name in list_definition_files(root)}


def list_definition_files(root: Path) -> list[str]:
    paths = (path.relative_to(root) for name in DEFINITION_DIRECTORIES for path in (root / name).rglob("*"))
    visible = (path for path in paths if not any(part.startswith((".", "__pycache__")) for part in path.parts))
    return sorted(str(path) for path in visible if (root / path).is_file())


def _definitions_home() -> Path:
    variables = parse_env(read(env_file("server")))
    home = variables.get("HOME") or server_account().pw_dir
    return Path(variables.get("XDG_CONFIG_HOME") or f"{home}/.config", "rmctl")


def switch_definitions(definitions: dict[str, str]) -> None:
    """The server finds both kinds and workflows through one link, so they change together."""
    _store_definitions(Path(DEFINITIONS), definitions)
    if Path(SERVER_DATA) in _definitions_home().parents:  # systemd creates it only at the first start
        account = server_account()
        run("install", "--directory", "--mode=700", f"-o{account.pw_uid}", f"-g{account.pw_gid}", SERVER_DATA)
    as_server = ("runuser", "-u", server_account().pw_name, "--")  # root must not follow that user's links
    for name in DEFINITION_DIRECTORIES:
        run(*as_server, "sh", "-euc", LINK_DEFINITIONS, "sh", f"{DEFINITIONS}/{name}", _definitions_home() / name)


def _store_definitions(link: Path, definitions: dict[str, str]) -> None:
    """Write a new directory, and point the link at it. The previous one is retained."""
    for older in set(link.parent.resolve().glob(f".{link.name}-*")) - {link.resolve()}:
        shutil.rmtree(older)
    directory = Path(tempfile.mkdtemp(dir=link.parent, prefix=f".{link.name}-"))
    for name in DEFINITION_DIRECTORIES:
        (directory / name).mkdir()
    for name, text in definitions.items():
        ensure_file(directory / name, text)
    os.chown(directory, 0, server_account().pw_gid)
    directory.chmod(0o750)
    link.parent.chmod(0o755)
    ensure_link(link, Path(directory.name))


def prepare_repository(directory: str) -> None:
    """Give the server its backup directory, unless that holds something else. Its UID differs between machines."""
    path = Path(directory)
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    names = {entry.name for entry in path.iterdir()} - {"lost+found"}
    if not names or {"config", "keys", "snapshots"} <= names:
        run("chown", "--recursive", "-H", f"{server_account().pw_name}:", path, check=False)  # NFS may not allow it
