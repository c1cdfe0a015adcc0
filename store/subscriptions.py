"""What each custom resource read in its last reconcile. A write enqueues its readers in the same transaction."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from sqlalchemy import bindparam, delete, insert, select

from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db import subscribed_kinds
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import labels, resources
from rmctl.store.db.tables import subscriptions as table
from rmctl.store.db.transaction import Tx


class Query(NamedTuple):
    """A read. An empty name stands for all resources with the labels in `selector`, which is canonical JSON."""

    kind: str
    name: str
    project: str
    selector: str = "{}"


_readers = prepared(
    select(resources.c.kind, resources.c.name, resources.c.project, table.c.name.label("target"), table.c.selector)
    .join_from(table, resources, resources.c.uid == table.c.uid)
    .where(table.c.kind == bindparam("k"), table.c.project == bindparam("p"))
    .where((table.c.name == bindparam("n")) | (table.c.name == ""))
)
_of_reader = prepared(
    select(*(table.c[field] for field in Query._fields)).where(table.c.uid == bindparam("u")), key=["uid"]
)
_insert = prepared(insert(table))
_delete = prepared(delete(table).where(table.c.uid == bindparam("u")), single_row=False)
_in_project = select(resources).where(resources.c.kind == bindparam("k"), resources.c.project == bindparam("p"))
_named = prepared(_in_project.where(resources.c.name == bindparam("n")), key=["kind", "project", "name"])
_all = prepared(_in_project.order_by(resources.c.name), key=["kind", "project"])
_labelled = prepared(
    _in_project.join(labels, labels.c.uid == resources.c.uid)
    .where(labels.c.kind == bindparam("k"), labels.c.key == bindparam("l"), labels.c.value == bindparam("v"))
    .order_by(resources.c.name)
)


def list_rows(tx: Tx, query: Query) -> list[Any]:
    """Return the unparsed `resources` rows that a query selects, ordered by name."""
    scope = {"k": query.kind, "p": query.project}
    if query.name:
        return list(tx.execute(_named, {**scope, "n": query.name}))
    wanted = json.loads(query.selector)
    if not wanted:
        return list(tx.execute(_all, scope))
    key, value = min(wanted.items())
    rows = tx.execute(_labelled, {**scope, "l": key, "v": value})
    return [row for row in rows if wanted.items() <= json.loads(row.labels).items()]


def replace(tx: Tx, uid: str, queries: set[Query]) -> None:
    """Replace all of a reader's subscriptions."""
    kinds = subscribed_kinds.get(tx)
    stored = {Query(*row) for row in tx.execute(_of_reader, {"u": uid})} if kinds else set()
    if stored - queries:
        tx.defer(_delete, {"u": uid})
        stored = set()
    for query in sorted(queries - stored):
        tx.defer(_insert, {**query._asdict(), "uid": uid})
    subscribed_kinds.add(tx, (query.kind for query in queries))


def enqueue_readers(tx: Tx, written: Ref, *label_sets: Mapping[str, str], list_delay_seconds: float = 0.0) -> None:
    """`label_sets` are the labels before and after the write. A resource never enqueues itself."""
    if written.kind not in subscribed_kinds.get(tx):
        return
    for row in tx.execute(_readers, {"k": written.kind, "p": written.project, "n": written.name}).all():
        reader = Ref(row.kind, row.name, row.project)
        if reader == written:
            continue
        if row.target:
            queue.enqueue(tx, reader)
        elif any(json.loads(row.selector).items() <= each.items() for each in label_sets):
            queue.enqueue(tx, reader, tx.now + list_delay_seconds)
