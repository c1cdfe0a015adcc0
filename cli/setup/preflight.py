"""Loads settings and definitions as a server would, without starting one. `host.configuration.check` runs it."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from rmctl.cli.server import settings as server_settings
from rmctl.cli.server.clouds import check_agent_address, connect, provider_process
from rmctl.cli.server.restic import Repository
from rmctl.cli.setup.host.env_files import last_flag, list_flags
from rmctl.cli.setup.settings import read_setting_flags
from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.files.loading import InvalidDefinition, source
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.plugins.host import PluginHost
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.installation import DEFINITIONS, SERVER_DATA
from rmctl.resources.validation import Invalid
from rmctl.store.errors import Refused


def list_problems(env: str, *, has_definitions: bool, opens_repository: bool) -> Iterator[str]:
    config = last_flag(list_flags(env, "server"), "--config")
    flags = {"data": SERVER_DATA, **read_setting_flags(env)}
    try:
        settings = server_settings.read(flags, config=Path(config) if config else None)
        with closing(PluginHost(settings.placement.plugins, time.monotonic)) as plugins:
            server_settings.scheduling(settings, plugins.load())
        if connect(settings):
            check_agent_address(settings)
    except Invalid as invalid:
        yield from map(str, invalid.errors)
        return
    yield from _provider_problems(settings)
    if settings.backup:
        yield from _backup_problems(settings.backup, opens_repository=opens_repository)
    if has_definitions:
        yield from _definition_problems(settings.definitions)


def _provider_problems(settings: server_settings.ServerSettings) -> Iterator[str]:
    for name, table in settings.providers.items():
        try:
            provider_process(name, table, None).check()
        except CallFailed as error:
            yield f"settings.providers.{name}: {error}"


def _backup_problems(backup: server_settings.Backup, *, opens_repository: bool) -> Iterator[str]:
    try:
        if not Path(backup.password_file).read_bytes().strip():
            yield "settings.backup.passwordFile: the file is empty"
        repository = Repository(backup.to, Path(backup.password_file), backup.keys_file)
        repository.read_environment()
        # The next backup replaces the old password.
        if opens_repository and not (
            backup.old_password_file and repository.opens_with(Path(backup.old_password_file))
        ):
            repository.check_access()
    except OSError as error:
        yield f"settings.backup: the server cannot read {error.filename}: {error.strerror}"
    except Refused as refused:
        yield f"settings.backup: {refused}"


def _definition_problems(settings: server_settings.Definitions) -> Iterator[str]:
    kinds = SearchPath(Path(DEFINITIONS))
    with closing(RunnerPool(settings.runner_limits(), None, time.monotonic)) as pool:
        for discovered in (kinds.find_files(""), kinds.workflows().find_files("")):
            yield from discovered.rejected.values()
            for path in discovered.files.values():
                try:
                    pool.retire(pool.acquire(path, source(path).digest))
                except InvalidDefinition as error:
                    yield str(error)


if __name__ == "__main__":
    print(json.dumps([problem.replace(f"{DEFINITIONS}/", "") for problem in list_problems(**json.load(sys.stdin))]))
