"""Selects the database backend that a test runs on."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.store.db.transaction import PinnedConnection, Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store

ON_POSTGRES = os.environ.get("RMCTL_POSTGRES") == "1"
only_sqlite = pytest.mark.parametrize("store", ["sqlite"], indirect=True)
"""For tests that trace SQLite statements, inspect query plans or set pragmas."""


@contextmanager
def bypass_writer(store: Store) -> Iterator[Tx]:
    """A write transaction that bypasses the writer, its caches and its listeners."""
    environment = store._environment
    with store.engine.connect() as connection, connection.begin():
        yield Tx(
            PinnedConnection(connection),
            environment.now(),
            writable=True,
            new_uuid=environment.uuid,
            watches=store.watches,
        )


def open_store(directory: Path, environment: Environment) -> Store:
    """Open a store for tests of the higher layers. Uses PostgreSQL if RMCTL_POSTGRES=1."""
    if not ON_POSTGRES:
        return Store.open(directory, environment, WATCHES, synchronous="OFF")
    from tests.support import postgres

    return postgres.open_store(postgres.url_of(directory), directory, environment)
