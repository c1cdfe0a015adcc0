"""The store on PostgreSQL: prepared statements, schema migrations, backup and restore."""

from __future__ import annotations

import importlib
import pkgutil
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import func, literal, select

import rmctl.store
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store import changes, events, resources
from rmctl.store.cluster import servers
from rmctl.store.cluster.postgres.engine import open_engine
from rmctl.store.cluster.postgres.restore import restore
from rmctl.store.db import meta
from rmctl.store.db.schema import Schema
from rmctl.store.db.statements import Statement
from rmctl.store.db.tables import metadata
from rmctl.store.errors import Newer, Refused
from rmctl.store.maintenance import backups
from rmctl.store.maintenance import restore as files
from rmctl.store.store import Store
from tests.architecture.tree import ROOT
from tests.support import postgres
from tests.support.builders import a_pool

POOL = Ref("pool", "p")
NEXT = f"""
import sqlalchemy as sa
from alembic import op
revision, down_revision = "9999", "{Schema().head}"
def upgrade():
    op.add_column("meta", sa.Column("note", sa.Text()))
"""


@pytest.mark.filterwarnings("ignore:Column .* primary key")  # insert values are bound per call
@pytest.mark.needs("postgres")
def test_postgresql_accepts_every_prepared_statement() -> None:
    modules = [
        importlib.import_module(info.name) for info in pkgutil.walk_packages(rmctl.store.__path__, "rmctl.store.")
    ]
    statements = {
        f"{m.__name__}.{name}": value for m in modules for name, value in vars(m).items() if type(value) is Statement
    }
    errors = {}
    with open_engine(postgres.emptied()).connect() as connection:
        for name, statement in statements.items():
            sql = str(statement.element.compile(dialect=connection.dialect))
            numbered = sql % tuple(f"${number + 1}" for number in range(sql.count("%s")))
            errors[name] = connection.connection.dbapi_connection.pgconn.prepare(b"", numbered.encode()).error_message
    assert len(statements) > 100
    assert {name: error for name, error in errors.items() if error} == {}


def test_strings_are_sorted_bytewise(store: Store) -> None:
    names = ["x/B", "x/a", "x/a-c", "x/a_b", "x/ab", "x/é"]
    store.write(lambda tx: [meta.put(tx, name, 1) for name in reversed(names)])
    assert list(store.write(lambda tx: meta.list_by_prefix(tx, "x/"))) == names


def test_a_null_character_breaks_no_statement(store: Store) -> None:
    store.write(lambda tx: events.add(tx, POOL, "u", Event("Odd", "a\0b")))
    last = func.json_extract(literal(r'{"a": "\u0000", "b": [{"c": "x"}, {"c": "y"}]}'), "$.b[#-1].c")
    with store.read() as tx:
        assert (events.list_for(tx)[0].message[::2], tx.execute(select(last)).scalar()) == ("ab", "y")


def test_a_rolled_back_write_leaves_no_gap_between_revisions(store: Store) -> None:
    with pytest.raises(ZeroDivisionError):
        store.write(lambda tx: (resources.create(tx, POOL, a_pool()), 1 / 0))
    assert store.write(lambda tx: changes.append(tx, "ADDED", POOL, "u", {})) == 1


@pytest.mark.needs("postgres")
def test_a_migration_waits_for_the_other_servers_to_stop(tmp_path: Path) -> None:
    url, later = postgres.shared().create(), shutil.copytree(ROOT / "migrations", tmp_path / "migrations")
    (later / "versions" / "9999_next.py").write_text(NEXT)
    with closing(postgres.open_store(url, tmp_path / "old", Threads())) as old:
        old.write(lambda tx: servers.renew(tx, servers.Server(tx.server, "old", "", "", 0.0), 0))
        postgres.query(url, "UPDATE servers SET renewed_at = renewed_at + 3600")
        with pytest.raises(Refused, match="to 9999 while servers are using the database: stop old first"):
            postgres.open_store(url, tmp_path / "new", Threads(), later)
        old.write(servers.leave)
    postgres.open_store(url, tmp_path / "new", Threads(), later).close()
    assert postgres.query(url, "SELECT note FROM meta") == [(None,)]
    with pytest.raises(Newer):
        postgres.open_store(url, tmp_path / "old", Threads())


@pytest.mark.parametrize(
    ("damage", "refusal"),
    [("DELETE FROM changes", "has lost its latest changes"), ("DELETE FROM meta", "does not contain store")],
)
@pytest.mark.needs("postgres")
def test_a_server_rejects_a_database_that_lost_data_since_shutdown(tmp_path: Path, damage: str, refusal: str) -> None:
    url = postgres.emptied()
    with closing(postgres.open_store(url, tmp_path, Threads())) as store:
        store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    postgres.query(url, damage)
    with pytest.raises(Refused, match=refusal):
        postgres.open_store(url, tmp_path, Threads())


@pytest.mark.needs("postgres")
def test_a_server_starts_after_each_restore_of_the_same_backup(tmp_path: Path) -> None:
    url = postgres.emptied()
    backup = tmp_path / "backup.db"
    with closing(postgres.open_store(url, tmp_path / "data", Threads())) as store:
        store.write(lambda tx: resources.create(tx, Ref("pool", "old"), a_pool()))
    backups.make(open_engine(url), backup)
    revisions = []
    for now in (1.0, 2.0):
        restore(backup, url, tmp_path / "data", by="test", now=now, replace=True)
        with closing(postgres.open_store(url, tmp_path / "data", Threads())) as store:
            revisions.append(store.write(lambda tx: resources.create(tx, POOL, a_pool())).resource_version)
    assert revisions[1] > revisions[0]


@pytest.mark.needs("postgres")
def test_a_database_with_foreign_tables_is_rejected(tmp_path: Path) -> None:
    url = postgres.shared().create()
    postgres.query(url, "CREATE TABLE orders (id int)")
    with pytest.raises(Refused, match="contains another program's tables, such as orders"):
        postgres.open_store(url, tmp_path, Threads())


@pytest.mark.parametrize("password", ["quince", "quince%zz", "a@quince", "a/quince"])
@pytest.mark.needs("postgres")
def test_a_connection_error_never_contains_the_password(tmp_path: Path, password: str) -> None:
    with pytest.raises(Refused) as caught:
        postgres.open_store(f"postgresql://me:{password}@/fleet?host={tmp_path}", tmp_path, Threads())
    assert "quince" not in str(caught.value)


def rows_of(path: Path) -> dict[str, list[str]]:
    """Returns the rows of every table, with server claims cleared."""
    with closing(sqlite3.connect(path)) as file:
        with file:
            for table in ("queue", "effects"):
                file.execute(f"UPDATE {table} SET token_hash = NULL, expires_at = NULL")
        return {table: sorted(map(repr, file.execute(f"SELECT * FROM {table}"))) for table in metadata.tables}


@pytest.mark.parametrize("schema", ["0005", "0009"])
@pytest.mark.needs("postgres")
def test_an_older_backup_round_trips_through_postgresql(tmp_path: Path, schema: str) -> None:
    url, old = postgres.emptied(), tmp_path / "old.db"
    with closing(sqlite3.connect(old)) as file:
        file.executescript((ROOT / "tests" / "data" / f"schema-{schema}.sql").read_text())
    files.restore(old, tmp_path / "direct", by="test", now=2e9)
    Schema().prepare(rmctl.store.db.engine.open_engine(tmp_path / "direct" / "state.db"), Threads())
    restore(old, url, tmp_path / "data", by="test", now=2e9)
    with pytest.raises(Refused, match="already holds a database"):
        restore(old, url, tmp_path / "data", by="test", now=2e9)
    aside = restore(old, url, tmp_path / "data", by="test", now=2e9, replace=True).aside
    assert backups.verify(aside).rows["resources"] > 0
    assert rows_of(aside) == rows_of(tmp_path / "direct" / "state.db")
    with closing(postgres.open_store(url, tmp_path / "data", Threads())) as store:
        assert store.write(lambda tx: resources.create(tx, POOL, a_pool())).resource_version > 2e12
