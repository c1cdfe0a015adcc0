"""The integrity check, which covers the database structure, resource checksums and the change log."""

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
"""The maximum number of structural problems to report."""


class IntegrityFinding(NamedTuple):
    """A problem found by the integrity check. `kind` is one of:

    - file: the database structure is damaged
    - row: a resource does not match its checksum
    - reference: a row refers to a row that does not exist
    - log: a resource differs from its newest change
    - memory: a cached value differs from its row
    """

    kind: str
    where: str
    message: str

    def document(self) -> Document:
        return {"kind": self.kind, "where": self.where, "message": self.message}


def verify(tx: Tx) -> tuple[IntegrityFinding, ...]:
    """Run all checks. On PostgreSQL, pages and foreign keys are skipped, because the database protects them."""
    if tx.connection.dialect.name != "sqlite":
        return (*_rows(tx), *_log(tx))
    return (*_structure(tx), *_rows(tx), *_references(tx), *_log(tx))


def counts(tx: Tx) -> Document:
    """Return the number of resources and changes that `verify` reads."""
    return {
        "resources": int(tx.execute(select(func.count()).select_from(resources)).scalar_one()),
        "changes": int(tx.execute(select(func.count()).select_from(changes)).scalar_one()),
    }


def _structure(tx: Tx) -> Iterator[IntegrityFinding]:
    problems = [str(row[0]) for row in tx.execute(text(f"PRAGMA integrity_check({MAX_FINDINGS})"))]
    if problems != ["ok"]:
        yield from (IntegrityFinding("file", "state.db", line) for line in problems)


def _rows(tx: Tx) -> Iterator[IntegrityFinding]:
    for row in tx.execute(select(resources)):
        try:
            verified(row)
        except Corrupt:
            yield IntegrityFinding("row", str(Ref(row.kind, row.name, row.project)), "does not match its checksum")


def _references(tx: Tx) -> Iterator[IntegrityFinding]:
    for table, rowid, parent, _ in tx.execute(text("PRAGMA foreign_key_check")):
        yield IntegrityFinding("reference", str(table), f"row {rowid} refers to a missing row in {parent}")


def _log(tx: Tx) -> Iterator[IntegrityFinding]:
    """Compare each resource with its newest change. Having no changes is valid, because the log is compacted."""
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
        problem = f"has version {row.resource_version}, but its latest change has revision {row.revision}"
        yield IntegrityFinding("log", where, problem)
