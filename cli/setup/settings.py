"""Decides how the server's settings change, as a pure function of the request and the facts."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import tomlkit

from rmctl.cli.server.settings import flatten, merge, variable_name
from rmctl.cli.setup.host import env_files
from rmctl.cli.setup.host.facts import BACKUP_DROP_IN, Server, digest
from rmctl.cli.setup.host.system import env_file
from rmctl.cli.setup.inputs import KEYS_FILE, PASSWORD_FILE, UserSettings
from rmctl.resources.documents.toml import NotToml, toml_value
from rmctl.resources.installation import SENT_FILES, SETTINGS, SETTINGS_HEADER

INHERITED = ("http", "agents", "publicNames", "members")
"""The settings that `setup` has chosen. They keep their values if the user's file leaves them out."""
MAY_HOLD_SECRETS = ("nodeServices",)
URL_SECRETS = re.compile(r'(?<=//)[^/"]*(?=@)|(?<=\?)[^"]*')


@dataclass(frozen=True)
class SettingsPlan:
    """`before` and `after` are the effective settings, by dotted name."""

    before: dict[str, Any] = field(repr=False)
    after: dict[str, Any] = field(repr=False)
    files: dict[str, str] = field(default_factory=dict, repr=False)
    """The files that change. The environment file is last, because it makes the server read the others."""
    owner_group: str = ""

    def changes(self, name: str) -> bool:
        return self.before.get(name) != self.after.get(name)

    @property
    def extras(self) -> set[str]:
        return {name.partition(".")[0] for name in self.after} & {"aws", "oci"}

    @property
    def changes_backup_access(self) -> bool:
        has_new_credentials = PASSWORD_FILE in self.files or KEYS_FILE in self.files
        has_new_settings = any(self.changes(f"backup.{key}") for key in ("to", "passwordFile", "keysFile"))
        return "backup.to" in self.after and (has_new_credentials or has_new_settings)

    @property
    def backup_directory(self) -> str | None:
        return _find_backup_directory(self.after)


def plan_settings(
    server: Server | None, sent: UserSettings | None, members: str, defaults: Mapping[str, Any]
) -> SettingsPlan:
    """`defaults` has the listeners and names of a new server."""
    env = server.env if server else env_files.ENV_HEADER
    stored = parse_stored(server.settings) if server else None
    before = _effective(stored or {}, env)
    recorded_group = env_files.parse_env(env).get(env_files.OWNER_GROUP, "")
    owner_group = recorded_group if recorded_group == before.get("members") else ""
    if server and sent is None and (members in ("", owner_group) or stored is None):
        return SettingsPlan(before, before, owner_group=owner_group)

    if server and sent is None:
        values = {**(stored or {}), "members": members}
        env = _without_overrides(env, {"members": members})  # whatever else a flag overrides stays overridden
    else:
        current = before if stored is not None else {**defaults, **before}
        values = {key: current[key] for key in INHERITED if key in current} | (sent.values if sent else {})
        for name in set(defaults.get("publicNames", ())).intersection(current.get("publicNames", ())):
            values["publicNames"] = list(dict.fromkeys((*values["publicNames"], name)))  # the context connects to it
        if members:
            values["members"] = members
        env = _without_overrides(env, values)
    after = _effective(values, env)
    if after.get("members") != owner_group:
        owner_group = members
    env = env_files.with_variables(env, {env_files.OWNER_GROUP: owner_group or None})

    files = {**(sent.files if sent else {}), SETTINGS: SETTINGS_HEADER + tomlkit.dumps(values)}
    if directory := _find_backup_directory(after):
        path = json.dumps(f"-{directory}", ensure_ascii=False).replace("%", "%%")
        files[BACKUP_DROP_IN] = f"[Service]\nReadWritePaths={path}\n"
    files[str(env_file("server"))] = env
    existing = server.digests if server else {}
    changed = {path: text for path, text in files.items() if existing.get(path) != digest(text)}
    return SettingsPlan(before, after, changed, owner_group)


def parse_stored(text: str) -> dict[str, Any] | None:
    """Return None for a file that somebody has broken."""
    try:
        return toml_value(os.fsencode(text))
    except NotToml:
        return None


def read_setting_flags(env: str) -> dict[str, Any]:
    flags = env_files.list_flags(env, "server")
    lists = {key: list(env_files.flag_values(flags, f"--{key}")) or None for key in ("http", "agents")}
    return {**lists, **{key: env_files.last_flag(flags, f"--{key}") for key in ("members", "log")}}


def _effective(values: Mapping[str, Any], env: str) -> dict[str, Any]:
    return flatten(merge(values, env_files.parse_env(env), read_setting_flags(env)))


def _without_overrides(env: str, values: Mapping[str, Any]) -> str:
    """Make the server read SETTINGS, and remove the flags and variables that would override these values."""
    variables = env_files.parse_env(env).keys() & set(map(variable_name, flatten(values)))
    env = env_files.with_variables(env, dict.fromkeys(variables))
    others = env_files.without_flags(env_files.list_flags(env, "server"), {f"--{key}" for key in (*values, "config")})
    return env_files.with_flags(env, "server", [*others, "--config", SETTINGS])


def _find_backup_directory(settings: Mapping[str, Any]) -> str | None:
    repository = str(settings.get("backup.to"))
    return repository if repository.startswith("/") else None


def describe_difference(plan: SettingsPlan) -> Iterator[str]:
    for name in filter(plan.changes, sorted(plan.before.keys() | plan.after.keys())):
        for sign, settings in (("-", plan.before), ("+", plan.after)):
            if name in settings:
                value = "…" if name in MAY_HOLD_SECRETS else json.dumps(settings[name], ensure_ascii=False, default=str)
                yield f"{sign} {name} = {URL_SECRETS.sub('…', value)}"
    for path in plan.files:
        if path.startswith(SENT_FILES):
            yield f"send {path}"
    if BACKUP_DROP_IN in plan.files:
        yield f"let the server own and write to {plan.backup_directory}"
    if plan.before and str(env_file("server")) in plan.files:
        yield f"update {env_file('server')}, so that nothing there overrides these settings"
