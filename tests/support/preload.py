"""What each fork server prepares once, so that its children do not."""

from __future__ import annotations

import pkgutil
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module, metadata

CLIENT_COMMANDS = frozenset(
    "apply cordon delete describe drain events exec get label logs migrate node patch plan restart uncordon wait"
    " why".split()
)
"""The frequent commands that need nothing beyond `client`."""
CLIENT_MODULES = ("rmctl.cli.equivalents", "rmctl.cli.main", "rmctl.cli.output.jsonpath", "ruamel.yaml", "typer.main")
MODULES = (
    "alembic.command",
    "alembic.config",
    "anyio._backends._asyncio",
    "anyio.to_thread",
    "rmctl.agent.main",
    "rmctl.api.agents.service",
    "rmctl.api.certificate_authority",
    "rmctl.api.http.app",
    "rmctl.cli.server.composition",
    "rmctl.cli.server.logging",
    "rmctl.cli.server.main",
    "rmctl.store.cluster.postgres.store",
)


def client() -> None:
    """Forking takes time in proportion to the process's size, so clients have a small fork server of their own."""
    for name in (*CLIENT_MODULES, *_command_modules()):
        import_module(name)


def everything() -> None:
    client()
    for name in MODULES:
        import_module(name)
    compile_path = import_module("starlette.routing").compile_path
    for path in import_module("rmctl.api.http.access.roles").PERMISSIONS:  # fills the cache of regular expressions
        compile_path(path)
    _prepare_server_start()


def release() -> None:
    """An earlier release may lack some of the modules, and nothing in it is patched."""
    for name in (*CLIENT_MODULES, *_command_modules(), *MODULES):
        with suppress(ModuleNotFoundError):
            import_module(name)


def _command_modules() -> list[str]:
    commands = import_module("rmctl.cli.commands")
    return [module.name for module in pkgutil.walk_packages(commands.__path__, f"{commands.__name__}.")]


def _prepare_server_start() -> None:
    """Compute what is the same for every server: an empty database, the git commit and the installed plugins."""
    template = import_module("tests.support.schema_template")
    template.image()
    template.Schema.create = template.create

    commit = import_module("rmctl.cli.commit")
    commit._describe_checkout = cache(commit._describe_checkout)
    commit.find_commit()

    scan = metadata.entry_points
    scan_once = cache(lambda _path, **selection: scan(**selection))
    metadata.entry_points = lambda **selection: scan_once(tuple(sys.path), **selection)
    import_module("rmctl.controllers.plugins.loading").sources(())
