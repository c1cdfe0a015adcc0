"""`rmctl server`: runs the server process until SIGTERM."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from rmctl.cli import messages
from rmctl.cli.client.transport.address import MAX_SOCKET_PATH_BYTES, data_directory
from rmctl.resources.commands import command

if TYPE_CHECKING:
    from rmctl.cli.server.settings import ServerSettings, SettingsOrigin
    from rmctl.controllers.plugins.host import PluginHost
    from rmctl.controllers.providers.machines.cloud import Cloud
    from rmctl.controllers.scheduling.settings import Scheduling


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable GC during startup, when nearly all objects are long-lived. The server re-enables it once it is ready."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def _import_structlog() -> None:
    """Import structlog without Rich, which saves the server about 4 MB of memory and 80 modules.

    structlog imports Rich whenever it is installed, for traceback renderers that the server does not use, and has no
    setting to prevent that. It does support running without Rich, so a failed import is safe.
    """
    if "rich" not in sys.modules:
        sys.modules["rich"] = None  # type: ignore[assignment]  # Python raises ImportError for a None entry
        try:
            import_module("structlog")
        finally:
            del sys.modules["rich"]


@_gc_disabled()
def run(
    *,
    data: Path | None,
    http: Sequence[str] = (),
    agents: Sequence[str] = (),
    config: Path | None = None,
    log: str | None = None,
    store: str | None = None,
    members: str | None = None,
) -> int:
    """Run a server and return its exit code: 0 after a clean stop, 2 for invalid settings, 5 for a host error."""
    _import_structlog()
    from rmctl.cli.server import logging as server_log
    from rmctl.cli.server import memory
    from rmctl.cli.server import settings as server_settings
    from rmctl.cli.server.clouds import check_agent_address, connect
    from rmctl.controllers.plugins.host import PluginHost
    from rmctl.resources.validation import Invalid

    memory.limit_arenas()
    server_log.configure()
    data = (data or data_directory()).absolute()
    problem = next(filter(None, map(_address_problem, (*http, *agents))), None) or _path_problem(data)
    if problem:
        return _fail(problem, 2)
    try:
        flags = {"data": str(data), "http": tuple(http), "agents": tuple(agents), "log": log, "store": store}
        flags["members"] = members
        settings = server_settings.read(flags, config=config)
        origin = server_settings.SettingsOrigin(
            config, tuple(server_settings.list_overridden(flags, config, os.environ))
        )
        server_log.configure(settings.log, settings.log_level)
    except Invalid as invalid:
        return _fail("; ".join(map(str, invalid.errors)), 2)
    for message in origin.overridden:
        print(f"rmctl: warning: {message}", file=sys.stderr, flush=True)
    with closing(PluginHost(settings.placement.plugins, time.monotonic)) as plugins:
        try:
            scheduling = server_settings.scheduling(settings, plugins.load())
            clouds = connect(settings, config)
            if clouds:
                check_agent_address(settings)
                regions = {cloud.provider: cloud.region for cloud in clouds}
                scheduling = replace(
                    scheduling, regions=regions, catalogs=frozenset(regions.keys() - settings.providers)
                )
        except Invalid as invalid:
            return _fail("; ".join(map(str, invalid.errors)), 2)
        return _serve(data, settings, scheduling, plugins, clouds, origin)


def _serve(
    data: Path,
    settings: ServerSettings,
    scheduling: Scheduling,
    plugins: PluginHost,
    clouds: Sequence[Cloud],
    origin: SettingsOrigin,
) -> int:
    from rmctl.api.listeners import InvalidListenAddress
    from rmctl.cli.server import composition
    from rmctl.cli.server import logging as server_log
    from rmctl.store.errors import Corrupt, Failed, Owned, StoreError

    async def serve() -> None:
        asyncio.get_running_loop().set_exception_handler(server_log.LoopErrorHandler())
        await composition.Server(settings, scheduling, plugins, clouds, origin).serve()

    try:
        asyncio.run(serve())
    except Corrupt as error:
        advice = f"run {command('doctor --data', str(data))} to list all corrupt rows"
        return _fail(f"{error}; {advice}, or restore a backup with rmctl restore", 5)
    except Failed as error:
        return _fail(str(error) if settings.store else f"{data / 'state.db'}: {error}", 5)
    except OSError as error:
        location = f"{error.filename}: " if error.filename else ""
        return _fail(f"{location}{(error.strerror or str(error)).lower()}", 5)
    except Owned as error:
        return _fail(f"{error}: stop it with `rmctl server stop`, or choose another directory with --data", 5)
    except (StoreError, InvalidListenAddress) as error:
        return _fail(str(error), 5)
    return 0


def _fail(message: str, code: int) -> int:
    print(f"rmctl: error: {message}", file=sys.stderr)
    return code


def _path_problem(data: Path) -> str | None:
    length = len(str((data / "agents.sock").absolute()).encode())
    return messages.SOCKET_PATH.format(size=length) if length > MAX_SOCKET_PATH_BYTES else None


def _address_problem(address: str) -> str | None:
    from rmctl.api.listeners import InvalidListenAddress, listener

    try:
        listener(address)
    except InvalidListenAddress as error:
        return str(error)
    return None
