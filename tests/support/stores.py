"""Which database a test runs on."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rmctl.store.environment import Environment
from rmctl.store.store import Store

only_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)
"""For tests that trace the statements of SQLite, read its plans or set its pragmas."""


def open_store(folder: Path, environment: Environment) -> Store:
    """The store of a folder for tests of the parts above it. With RMCTL_POSTGRES=1 it is on PostgreSQL."""
    if os.environ.get("RMCTL_POSTGRES") != "1":
        return Store.open(folder, environment, synchronous="OFF")
    from tests.support import postgres

    return postgres.open_store(postgres.url_of(folder), folder, environment)
