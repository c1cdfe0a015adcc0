"""Credentials that were issued under schema 0012 keep working, and page links become tied to their token."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.auth import api_tokens
from rmctl.store.store import Store
from tests.support import postgres

MIGRATION = Path(__file__).resolve().parents[3] / "migrations" / "versions" / "0013_token_limits_exit_causes.py"
ISSUED = (("token", "user", "ana"), ("link", "page", "ana"), ("session", "session", "ana"), ("local", "page", "root"))


def upgrade_again(store: Store) -> None:
    """Downgrades the tables to schema 0012, then runs the migration on the existing rows."""
    spec = importlib.util.spec_from_file_location("migration", MIGRATION)
    migration = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(migration)
    with store.engine.begin() as connection, Operations.context(MigrationContext.configure(connection)):
        source = MIGRATION.read_text(encoding="utf-8")
        connection.exec_driver_sql("DROP INDEX ix_queue_lane_available_at")
        connection.exec_driver_sql("CREATE INDEX ix_queue_lane_available_at ON queue (lane, available_at)")
        for table, column in re.findall(r'op\.add_column\(\s*"(\w+)",\s*sa\.Column\("(\w+)"', source):
            connection.exec_driver_sql(f"ALTER TABLE {table} DROP COLUMN {column}")
        for table in re.findall(r'op\.create_table\(\s*"(\w+)"', source):
            connection.exec_driver_sql(f"DROP TABLE {table}")
        migration.upgrade()


def valid(store: Store) -> list[str]:
    with store.read() as tx:
        grants = {raw: api_tokens.find(tx, raw, purpose) for raw, purpose, _ in ISSUED}
    return [raw for raw, grant in grants.items() if grant is not None and grant.projects is None]


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres"))])
def test_old_credentials_keep_working_until_their_token_is_replaced(database: str, tmp_path: Path) -> None:
    if database == "sqlite":
        store = Store.open(tmp_path, Threads(), WATCHES)
    else:
        store = postgres.open_store(postgres.url_of(tmp_path), tmp_path, Threads())
    try:
        store.write(lambda tx: [api_tokens.issue(tx, *issued, "admin", ttl=600) for issued in ISSUED])
        upgrade_again(store)
        assert valid(store) == ["token", "link", "session", "local"]
        store.write(lambda tx: api_tokens.issue(tx, "new", "user", "ana", "viewer"))
        assert valid(store) == ["local"]
    finally:
        store.close()
