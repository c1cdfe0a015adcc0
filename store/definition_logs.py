"""The latest output of each custom resource's reconciles and workflow runs. It is deleted with the resource."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import bindparam, delete, insert, select

from rmctl.store import resources
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import definition_logs as table
from rmctl.store.db.transaction import Tx

MAX_BYTES_PER_RESOURCE = 64 * 1024
MAX_ENTRIES_PER_RESOURCE = 500


class LogEntry(NamedTuple):
    number: int
    at: float
    workflow: str
    """Empty for a reconcile."""
    role: str
    """The lowest role that may read the entry. Opening a kind's logs does not reveal its earlier output."""
    output: str
    repeats: int


_of_resource = table.c.uid == bindparam("u")
_list = prepared(select(*(table.c[name] for name in LogEntry._fields)).where(_of_resource).order_by(table.c.number))
_insert = prepared(insert(table))
_delete = prepared(delete(table).where(_of_resource, table.c.number.between(bindparam("low"), bindparam("high"))))


def list_all(tx: Tx, uid: str) -> list[LogEntry]:
    """Return the entries, oldest first."""
    return [LogEntry(*row) for row in tx.execute(_list, {"u": uid})]


def append(tx: Tx, uid: str, output: str, *, role: str, workflow: str = "") -> None:
    """A repeat replaces the last entry, under a new number, so that a follower sees it."""
    if resources.by_uid(tx, uid) is None:
        return
    older = list_all(tx, uid)
    entry = LogEntry(older[-1].number + 1 if older else 1, tx.now, workflow, role, output, repeats=1)
    if older and (older[-1].workflow, older[-1].role, older[-1].output) == (workflow, role, output):
        last = older.pop()
        entry = entry._replace(repeats=last.repeats + 1)
        tx.write(_delete, {"u": uid, "low": last.number, "high": last.number})
    tx.write(_insert, {"uid": uid, **entry._asdict()})
    size_bytes = 0
    for count, each in enumerate(reversed([*older, entry]), 1):
        size_bytes += len(each.output.encode())
        if size_bytes > MAX_BYTES_PER_RESOURCE or count > MAX_ENTRIES_PER_RESOURCE:
            tx.write(_delete, {"u": uid, "low": 0, "high": each.number})
            return
