"""Imports the modules that the fork server in `forks` preloads."""

from __future__ import annotations

import gc
import pkgutil
from importlib import import_module

import rmctl.cli.commands

MODULES = (
    "alembic.command",
    "alembic.config",
    "rmctl.agent.main",
    "rmctl.api.agents.service",
    "rmctl.api.certificate_authority",
    "rmctl.api.http.app",
    "rmctl.cli.main",
    "rmctl.cli.server.composition",
    "rmctl.cli.server.main",
    "tests.support.forks",
    *(module.name for module in pkgutil.walk_packages(rmctl.cli.commands.__path__, "rmctl.cli.commands.")),
)

for name in MODULES:
    import_module(name)
gc.freeze()  # a collection would copy every page into the child
