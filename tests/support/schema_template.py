"""Creates an empty test database's schema by copying a template, instead of running every table's DDL again."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from sqlalchemy import Connection

from rmctl.store.db.engine import open_engine
from rmctl.store.db.schema import Schema

_create = Schema.create


def create(schema: Schema, connection: Connection) -> None:
    """Replaces `Schema.create`. PostgreSQL and executed servers still run the DDL."""
    driver = connection.connection.driver_connection
    is_sqlite = isinstance(driver, sqlite3.Connection)
    if schema._migrated is not None or not is_sqlite or driver.execute("SELECT 1 FROM sqlite_master").fetchall():
        _create(schema, connection)
        return
    template = sqlite3.connect(":memory:")
    try:
        template.deserialize(image())
        driver.execute("COMMIT")  # a backup is its own transaction
        template.backup(driver)
        driver.execute("BEGIN IMMEDIATE")
    finally:
        template.close()


@contextmanager
def an_empty_database() -> Iterator[Connection]:
    """Python 3.13 and newer warn about a connection that is never closed."""
    engine = open_engine(None)
    try:
        with engine.begin() as connection:
            yield connection
    finally:
        engine.dispose()


@cache
def image() -> bytes:
    """The pages of a new database."""
    engine = open_engine(None)
    with engine.begin() as connection:
        _create(Schema(), connection)
    with engine.connect() as connection:
        pages = connection.connection.driver_connection.serialize()
    engine.dispose()
    return pages
