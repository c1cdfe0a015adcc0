"""Reconstructs resources at an earlier revision from the change log."""

from __future__ import annotations

from sqlalchemy import and_, func, select

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.wire import to_wire
from rmctl.store import changes, resources
from rmctl.store.db.tables import changes as table
from rmctl.store.db.transaction import Tx
from rmctl.store.specs.texts import document_in_log


class Compacted(Exception):
    """The revision is older than the retained change log."""


def resources_before(tx: Tx, revision: int, kind: str) -> dict[Ref, Document]:
    """Return the resources of a kind, in wire form, as they were just before a revision. Raises Compacted."""
    oldest = changes.oldest(tx)
    if 1 < oldest > revision:
        raise Compacted
    newest = (
        select(table.c.project, table.c.name, func.max(table.c.revision).label("at"))
        .where(table.c.kind == kind, table.c.revision < revision)
        .group_by(table.c.project, table.c.name)
        .subquery()
    )
    joined = select(table).join(newest, and_(table.c.revision == newest.c.at))
    documents: dict[Ref, Document] = {}
    logged: set[Ref] = set()
    for row in tx.execute(joined):
        ref = Ref(row.kind, row.name, row.project)
        logged.add(ref)
        if row.type != "DELETED":
            documents[ref] = document_in_log(tx, row.document)
    changed = {change.ref for change in _after(tx, revision, kind)}
    if changed - logged and oldest > 1:
        raise Compacted
    for resource in resources.list_all(tx, kind):
        if resource.ref not in logged and resource.resource_version < revision:
            documents[resource.ref] = to_wire(resource)
    return documents


def _after(tx: Tx, revision: int, kind: str) -> list[changes.ResourceChange]:
    later: list[changes.ResourceChange] = []
    at = revision - 1
    while page := changes.since(tx, at, kind=kind):
        later.extend(page)
        at = page[-1].revision
    return later
