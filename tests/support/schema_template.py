"""Creates an empty test database's schema from a cached dump, instead of compiling every table's DDL again."""

from __future__ import annotations

from functools import cache

import pytest
from sqlalchemy import Connection

from rmctl.store.db.engine import open_engine
from rmctl.store.db.schema import Schema

_create = Schema.create


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL and server processes still compile the DDL."""

    def create(schema: Schema, connection: Connection) -> None:
        if schema._migrated is not None or connection.dialect.name != "sqlite":
            _create(schema, connection)
            return
        for statement in _statements():
            connection.exec_driver_sql(statement)

    monkeypatch.setattr(Schema, "create", create)


@cache
def _statements() -> tuple[str, ...]:
    """A dump of a new database, without BEGIN and COMMIT."""
    engine = open_engine(None)
    with engine.begin() as connection:
        _create(Schema(), connection)
        statements = tuple(connection.connection.driver_connection.iterdump())
    engine.dispose()
    return statements[1:-1]
