"""Creates an empty test database's schema from a cached dump, instead of rerunning every migration."""

from __future__ import annotations

from functools import cache

import pytest
from sqlalchemy import Connection

from rmctl.store.db.engine import open_engine
from rmctl.store.db.schema import Schema, _own_migrations

_migrate = Schema.migrate


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    """Upgrades, other programs' migrations, PostgreSQL and server processes still run Alembic."""

    def migrate(schema: Schema, connection: Connection) -> None:
        ordinary = schema._migrations == _own_migrations() and schema._migrated is None
        if not (ordinary and connection.dialect.name == "sqlite" and _create_if_empty(connection)):
            _migrate(schema, connection)

    monkeypatch.setattr(Schema, "migrate", migrate)


def _create_if_empty(connection: Connection) -> bool:
    with connection.begin():
        if connection.exec_driver_sql("SELECT 1 FROM sqlite_master").first():
            return False
        for statement in _statements():
            connection.exec_driver_sql(statement)
    return True


@cache
def _statements() -> tuple[str, ...]:
    """A dump of the migrated schema, without BEGIN and COMMIT."""
    engine = open_engine(None)
    with engine.connect() as connection:
        _migrate(Schema(), connection)
        statements = tuple(connection.connection.driver_connection.iterdump())
    engine.dispose()
    return statements[1:-1]
