"""Reads and checks what the user has asked `setup` to send, before any host is contacted."""

from __future__ import annotations

import hashlib
import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from configparser import ConfigParser
from configparser import Error as ConfigError
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

import typer

from rmctl.api.listeners import InvalidListenAddress, listener
from rmctl.cli import agent_options
from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import warn
from rmctl.cli.server.restic import S3_KEYS
from rmctl.cli.server.settings import ServerSettings
from rmctl.cli.setup.host.backups import Unpacked
from rmctl.cli.setup.host.configuration import list_definition_files
from rmctl.cli.setup.host.system import read
from rmctl.cli.typer_app import build
from rmctl.controllers.definitions.files.misnamed import list_misnamed
from rmctl.resources.canonical_json import without
from rmctl.resources.documents.toml import NotToml, toml_value
from rmctl.resources.installation import DEFINITION_DIRECTORIES, SENT_FILES
from rmctl.resources.validation import Invalid, parse

MAX_FILE_BYTES = 1024 * 1024
FILE_SETTINGS = (
    ("aws", "credentials"),
    ("oci", "config"),
    ("backup", "passwordFile"),
    ("backup", "oldPasswordFile"),
    ("backup", "keysFile"),
    ("sso", "clientSecretFile"),
)
PASSWORD_FILE = f"{SENT_FILES}/backup.passwordFile"
KEYS_FILE = f"{SENT_FILES}/backup.keysFile"
NOT_FOR_BACKUPS = ("/home", "/root", "/run", "/tmp", "/var/tmp")  # noqa: S108
"""The server's unit hides these directories, or they are emptied."""
SETUPS_AGENT_FLAGS = {
    "--pool": "pass --pool to setup",
    "--run-as-owner": "pass --members to setup",
    "--address": "pass --network to setup",
    **dict.fromkeys(("--node", "--data", "--server", "--token", "--token-file", "--stop-jobs", "--help"), "remove it"),
}


@dataclass(frozen=True)
class UserSettings:
    """Settings, and the files that they name. Both use the paths that the files will have on the server."""

    values: dict[str, Any] = field(repr=False)
    files: dict[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class BackupSource:
    name: str
    """Identifies the source when the command is repeated: a repository's URL, or a file's digest."""
    file: Path | None = None
    credentials: dict[str, str] = field(default_factory=dict, repr=False)
    """The repository's PASSWORD_FILE and KEYS_FILE."""
    unpacked: Unpacked | None = None


def read_settings(path: Path) -> UserSettings:
    try:
        values = toml_value(os.fsencode(_read_file(path, "--config")))
        # Only the server's host can tell whether a group exists.
        settings = parse(ServerSettings, {**without(values, "members"), "data": ""}, path="settings")
    except NotToml as error:
        raise UsageError(f"{path}: {error}") from None
    except Invalid as invalid:
        raise UsageError(f"{path}: {'; '.join(map(str, invalid.errors))}") from None
    if problem := next(_list_setting_problems(values, settings), None):
        raise UsageError(f"{path}: {problem}")
    files: dict[str, str] = {}

    def attach(named: str, setting: str, name: str) -> str:
        local = path.parent / Path(named).expanduser()
        if Path(named).is_absolute() and not os.access(local, os.R_OK):
            return named  # it is on the server
        files[f"{SENT_FILES}/{name}"] = _read_file(local, setting)
        return f"{SENT_FILES}/{name}"

    for table, key in FILE_SETTINGS:
        if named := values.get(table, {}).get(key):
            values[table][key] = attach(named, f"{table}.{key}", f"{table}.{key}")
    for index, plugin in enumerate(settings.placement.plugins):
        values["placement"]["plugins"][index] = attach(plugin, "placement.plugins", f"{index}/{Path(plugin).name}")
    for name, table in values.get("providers", {}).items():
        table["file"] = attach(table["file"], f"providers.{name}.file", f"providers.{name}/{Path(table['file']).name}")
        if named := table.get("credentials"):
            table["credentials"] = attach(named, f"providers.{name}.credentials", f"providers.{name}.credentials")
    if settings.oci and (config := values["oci"].get("config")) in files:
        profile = _read_oci_profile(files[config], settings.oci.profile)
        profile["key_file"] = attach(profile["key_file"], "the key_file of oci.config", "oci.key")
        files[config] = f"[{settings.oci.profile}]\n" + "".join(f"{key}={text}\n" for key, text in profile.items())
    return UserSettings(values, files)


def _list_setting_problems(values: Mapping[str, Any], settings: ServerSettings) -> Iterator[str]:
    for key in sorted(values.keys() & {"data", "store"}):
        yield f"settings.{key}: setup does not move the database; remove this setting"
    for key in ("http", "agents"):
        try:
            list(map(listener, values.get(key, ())))
        except InvalidListenAddress as error:
            yield f"settings.{key}: {error}"
    if settings.backup and any(map(PurePosixPath(settings.backup.to).is_relative_to, NOT_FOR_BACKUPS)):
        yield f'settings.backup.to: the server cannot keep files in "{settings.backup.to}"; use /mnt or /srv'


def _read_oci_profile(text: str, name: str) -> dict[str, str]:
    parser = ConfigParser(interpolation=None)
    try:
        parser.read_string(text)
        parser.get(name, "key_file")
    except ConfigError:  # its message would quote the file
        raise UsageError(f'oci.config: expected a profile "{name}" with a key_file') from None
    return dict(parser[name])


def read_definitions(directory: Path) -> dict[str, str]:
    """Return the files of a project's `.rm`, by relative path. `directory` is either of the two."""
    root = directory / ".rm" if (directory / ".rm").is_dir() else directory
    if not any((root / name).is_dir() for name in DEFINITION_DIRECTORIES):
        expected = " or ".join(DEFINITION_DIRECTORIES)
        raise UsageError(f'--definitions: "{directory}" has no directory {expected}', hint="name the project's .rm")
    for file in list_misnamed(root):
        warn(file.describe())
    return {name: _read_file(root / name, "--definitions") for name in list_definition_files(root)}


def read_backup_source(source: str, password_file: Path | None, settings: UserSettings | None) -> BackupSource:
    if Path(source).is_file():
        with Path(source).open("rb") as file:
            return BackupSource(hashlib.file_digest(file, "sha256").hexdigest(), Path(source))
    if not source.startswith(("/", "s3:", "sftp:")):
        raise UsageError(f'--restore: "{source}" is neither a file nor a repository', hint="pass the old backup.to")
    credentials = {
        name: settings.files[name] for name in (PASSWORD_FILE, KEYS_FILE) if settings and name in settings.files
    }
    if password_file:
        credentials[PASSWORD_FILE] = _read_file(password_file, "--password-file")
    if PASSWORD_FILE not in credentials:
        raise UsageError("--restore needs the repository's password", hint="add --password-file, or --config")
    if source.startswith("s3:") and KEYS_FILE not in credentials:
        if not all(map(os.environ.get, S3_KEYS)):
            raise UsageError(f"--restore needs {' and '.join(S3_KEYS)}", hint="export them, or add --config")
        names = filter(os.environ.get, (*S3_KEYS, "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION"))
        credentials[KEYS_FILE] = "".join(f"{name}={os.environ[name]}\n" for name in names)
    return BackupSource(source, credentials=credentials)


def parse_agent_options(options: Sequence[str]) -> tuple[str, ...]:
    """Check the options as `rmctl agent` would, as far as that does not depend on the node."""
    try:
        words = [word for option in options for word in shlex.split(option)]
        for flag in SETUPS_AGENT_FLAGS.keys() & {word.partition("=")[0] for word in words}:
            raise UsageError(f"--agent-option: setup decides {flag}", hint=SETUPS_AGENT_FLAGS[flag])
        values = build("agent").make_context("agent", ["--node=node", *words]).params
    except (ValueError, typer.TyperException) as error:
        raise UsageError(f"--agent-option: {error}", hint="write it as in --agent-option='--zone rack-1'") from None
    for label in values["label"] or ():
        agent_options.parse_label(label)
    for permission in values["allow"] or ():
        agent_options.parse_permission(permission)
    agent_options.parse_resources(values["resource"] or ())
    return tuple(words)


def _read_file(path: Path, origin: str) -> str:
    if not path.is_file() or not os.access(path, os.R_OK):
        raise UsageError(f'{origin}: "{path}" is not a readable file')
    if path.stat().st_size > MAX_FILE_BYTES:
        raise UsageError(f'{origin}: "{path}" is larger than 1 MiB')
    return read(path)
