"""The commit log, from which each server reads the notifications for other servers' writes."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import bindparam, case, delete, func, insert, select

from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import commits as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import OutOfStep

_insert = prepared(insert(table))
_head = prepared(select(func.coalesce(func.max(table.c.number), 0)))
_server = prepared(select(table.c.server).where(table.c.number == bindparam("n")))
_from = prepared(
    select(table.c.number, table.c.server, case((table.c.number > bindparam("n"), table.c.notes)).label("notes"))
    .where(table.c.number >= bindparam("n"))
    .order_by(table.c.number)
)
_trim = prepared(delete(table).where(table.c.number < bindparam("n")))


class CommitPosition(NamedTuple):
    """Identifies a commit. If the database loses a commit, its number is reused, but probably by another server."""

    number: int = 0
    server: str = ""


def head(tx: Tx) -> int:
    """Return the number of the newest commit, or 0 if there is none."""
    return int(tx.execute(_head).scalar_one())


def position(tx: Tx, number: int) -> CommitPosition:
    return CommitPosition(number, tx.execute(_server, {"n": number}).scalar_one_or_none() or "")


def append(tx: Tx, after: CommitPosition, encoded_notifications: str) -> CommitPosition:
    tx.write(_insert, {"number": after.number + 1, "server": tx.server, "notes": encoded_notifications})
    return CommitPosition(after.number + 1, tx.server)


def since(tx: Tx, known: CommitPosition) -> tuple[CommitPosition, list[str]]:
    """Return the newest position and the notifications after `known`. Raises OutOfStep on a gap or a divergence."""
    rows = tx.execute(_from, {"n": known.number}).all()
    if rows and rows[0].number > max(known.number, 1):
        raise OutOfStep("this server was offline too long to catch up with the others: restart it")
    if known.number and (not rows or rows[0].server != known.server):
        raise OutOfStep("the database has lost changes that this server has seen: it was restored, or has failed over")
    newest = CommitPosition(rows[-1].number, rows[-1].server) if rows else known
    return newest, [row.notes for row in rows if row.notes]


def trim(tx: Tx, oldest: int) -> None:
    tx.write(_trim, {"n": oldest})
