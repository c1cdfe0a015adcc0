"""The integrity check: structure of the database, checksums of resources, and the log of changes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from sqlalchemy import func, select, text

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.store.db.tables import changes, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import verified

MAX_FINDINGS = 100
"""Reported findings about the structure of the file."""


class Finding(NamedTuple):
    """`kind` is one of:

    - file: the structure of the database is damaged
    - row: a resource does not match its checksum
    - reference: a row refers to a row that does not exist
    - log: a resource differs from its newest change
    - memory: a value that the server keeps differs from its row
    """

    kind: str
    where: str
    message: str

    def document(self) -> Document:
        return {"kind": self.kind, "where": self.where, "message": self.message}


def verify(tx: Tx) -> tuple[Finding, ...]:
    """Everything that differs from what was written. PostgreSQL guards its own pages and references."""
    if tx.connection.dialect.name != "sqlite":
        return (*_rows(tx), *_log(tx))
    return (*_structure(tx), *_rows(tx), *_references(tx), *_log(tx))


def counts(tx: Tx) -> Document:
    """The number of resources and changes that `verify` reads."""
    return {
        "resources": int(tx.execute(select(func.count()).select_from(resources)).scalar_one()),
        "changes": int(tx.execute(select(func.count()).select_from(changes)).scalar_one()),
    }


def _structure(tx: Tx) -> Iterator[Finding]:
    found = [str(row[0]) for row in tx.execute(text(f"PRAGMA integrity_check({MAX_FINDINGS})"))]
    if found != ["ok"]:
        yield from (Finding("file", "state.db", line) for line in found)


def _rows(tx: Tx) -> Iterator[Finding]:
    for row in tx.execute(select(resources)):
        try:
            verified(row)
        except Corrupt:
            yield Finding("row", str(Ref(row.kind, row.name, row.project)), "does not match its checksum")


def _references(tx: Tx) -> Iterator[Finding]:
    for table, rowid, parent, _ in tx.execute(text("PRAGMA foreign_key_check")):
        yield Finding("reference", str(table), f"row {rowid} refers to a missing row of {parent}")


def _log(tx: Tx) -> Iterator[Finding]:
    """A resource without any change is correct: the log is compacted."""
    newest = (
        select(changes.c.uid, func.max(changes.c.revision).label("revision"))
        .where(changes.c.kind != "event")
        .group_by(changes.c.uid)
        .subquery()
    )
    differing = select(resources, newest.c.revision).where(
        resources.c.uid == newest.c.uid, resources.c.resource_version != newest.c.revision
    )
    for row in tx.execute(differing):
        where = str(Ref(row.kind, row.name, row.project))
        yield Finding("log", where, f"has version {row.resource_version}, but its newest change is {row.revision}")
