"""Numbers for new rows, which callers need before the rows are written."""

from __future__ import annotations

from sqlalchemy import Column, column, func, select, table

from rmctl.store.db.statements import prepared
from rmctl.store.db.transaction import Tx

_sequences = table("sqlite_sequence", column("name"), column("seq"))


class Numbering:
    """Counts on from the highest number in a column. Writers take turns, so it is read once in a transaction."""

    def __init__(self, numbers: Column[int]) -> None:
        self._table = numbers.table.name
        highest = func.coalesce(func.max(numbers), 0)
        ever = select(_sequences.c.seq).where(_sequences.c.name == self._table).scalar_subquery()
        self._queries = {
            "postgresql": prepared(select(highest)),
            "sqlite": prepared(select(func.max(select(highest).scalar_subquery(), func.coalesce(ever, 0)))),
        }
        """SQLite also remembers the numbers of deleted rows, and the one at which a restore lets revisions go on."""

    def last(self, tx: Tx) -> int:
        known = tx.buffer.numbers.get(self._table)
        return int(tx.execute(self._queries[tx.connection.dialect.name]).scalar_one()) if known is None else known

    def take(self, tx: Tx, count: int = 1) -> int:
        """The number of the first of `count` rows that the caller writes next."""
        last = self.last(tx)
        if tx.buffer.deferring:
            tx.buffer.numbers[self._table] = last + count
        return last + 1
