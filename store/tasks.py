"""The attempts, slots and totals of arrays.

Every query is bounded by a limit or by the number of slots, never by the number of tasks.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from sqlalchemy import Table, bindparam, case, delete, func, literal_column, or_, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.records.task_rows import Slot, TaskAttempt, TaskCounts, TaskRow, TaskState
from rmctl.store.db.cached_table import CachedTable
from rmctl.store.db.statements import Statement, prepared
from rmctl.store.db.tables import task_counts, task_slots, tasks
from rmctl.store.db.transaction import Tx


def _upsert(table: Table, **assignments: Any) -> Statement:
    statement, key = insert(table), table.primary_key.columns.keys()
    replaced = {column.name: statement.excluded[column.name] for column in table.c if column.name not in key}
    return prepared(statement.on_conflict_do_update(index_elements=key, set_=replaced | assignments))


_has_failed = literal_column("excluded.state") == literal_column("'failed'")
_put_row = _upsert(tasks, output=case((_has_failed, tasks.c.output)))
_put_counts = _upsert(task_counts)
_put_slot = _upsert(task_slots)
_drop_slot = prepared(
    delete(task_slots).where(task_slots.c.uid == bindparam("u"), task_slots.c.number == bindparam("n"))
)
_count_slots = prepared(select(func.count()).select_from(task_slots).where(task_slots.c.uid == bindparam("u")))
_of_job = tasks.c.uid == bindparam("u")
_from_task = tasks.c.task >= bindparam("t")
_rows = select(*(tasks.c[name] for name in TaskRow._fields)).where(_of_job)
_page = _rows.where(_from_task).order_by(tasks.c.task).limit(bindparam("limit"))
_in_state = prepared(_page.where(tasks.c.state == bindparam("s")), key=["uid"])
_latest = prepared(_page.where(tasks.c.state != "retried"), key=["uid"])
_attempts = prepared(_rows.where(tasks.c.task == bindparam("t")).order_by(tasks.c.attempt), key=["uid"])
_one_attempt = (_of_job, tasks.c.task == bindparam("t"), tasks.c.attempt == bindparam("a"))
_output = prepared(select(tasks.c.output).where(*_one_attempt), key=["uid"])
_put_output = prepared(
    update(tasks).where(
        *_one_attempt, tasks.c.slot == bindparam("n"), or_(tasks.c.state == "running", tasks.c.state == "failed")
    )
)
_count_from = prepared(select(tasks.c.state, func.count()).where(_of_job, _from_task).group_by(tasks.c.state))
_drop_from = prepared(delete(tasks).where(_of_job, _from_task))
_drop_all = [prepared(delete(table).where(table.c.uid == bindparam("u"))) for table in (tasks, task_slots, task_counts)]


def get_counts(tx: Tx, uid: str) -> TaskCounts:
    return next(iter(COUNTS.list(tx, uid)), None) or TaskCounts(uid)


def put_counts(tx: Tx, counts: TaskCounts) -> None:
    COUNTS.put(tx, _put_counts, counts._asdict(), counts)


def list_slots(tx: Tx, uid: str) -> tuple[Slot, ...]:
    """Return an array's slots, ordered by number."""
    return SLOTS.list(tx, uid)


def count_slots(tx: Tx, uid: str) -> int:
    return int(tx.execute(_count_slots, {"u": uid}).scalar_one())


def find_slot(tx: Tx, uid: str, number: int) -> Slot | None:
    return SLOTS.search(SLOTS.list(tx, uid), number)


def put_slot(tx: Tx, slot: Slot) -> None:
    values = {**slot._asdict(), "fenced": int(slot.fenced), "attempts": json.dumps(slot.attempts)}
    SLOTS.put(tx, _put_slot, values, slot)


def drop_slot(tx: Tx, slot: Slot) -> None:
    """Delete a slot, which must exist."""
    SLOTS.remove(tx, _drop_slot, {"u": slot.uid, "n": slot.number}, slot)


def put_rows(tx: Tx, uid: str, rows: Iterable[TaskRow]) -> None:
    """Insert or replace attempts. A stored output tail is retained only if its attempt is now `failed`."""
    for row in rows:
        tx.defer(_put_row, dict(zip(row._fields, row, strict=True), uid=uid))


def list_latest(tx: Tx, uid: str, *, state: TaskState | None = None, start: int = 0, limit: int) -> list[TaskRow]:
    """Return the latest attempt of each task from index `start` on, optionally only those in one state."""
    values = {"u": uid, "t": start, "limit": limit}
    rows = tx.execute(_latest, values) if state is None else tx.execute(_in_state, {**values, "s": state})
    return list(map(TaskRow._make, rows))


def list_attempts(tx: Tx, uid: str, task: int) -> list[TaskRow]:
    """Return a task's attempts, oldest first."""
    return list(map(TaskRow._make, tx.execute(_attempts, {"u": uid, "t": task})))


def last_slots_on(tx: Tx, node: str) -> dict[str, int]:
    """Return the number of each array's latest slot that has run a task on a node. This scans all tasks."""
    query = select(tasks.c.uid, func.max(tasks.c.slot)).where(tasks.c.node == node, tasks.c.state != "pending")
    return {row[0]: row[1] for row in tx.execute(query.group_by(tasks.c.uid))}


def put_outputs(tx: Tx, slot: Slot, outputs: Mapping[tuple[int, int], bytes]) -> None:
    """Store output tails, keyed by (task, attempt). Only running or failed attempts of this slot count."""
    if outputs:
        rows = [
            {"u": slot.uid, "t": task, "a": attempt, "n": slot.number, "output": data}
            for (task, attempt), data in outputs.items()
        ]
        tx.write(_put_output, rows)


def find_output(tx: Tx, uid: str, row: TaskRow) -> bytes | None:
    output = tx.execute(_output, {"u": uid, "t": row.task, "a": row.attempt}).scalar_one_or_none()
    return None if output is None else bytes(output)


def drop_from(tx: Tx, uid: str, start: int) -> None:
    """Delete the attempts of the tasks from index `start` on, and subtract those tasks from the totals."""
    values, counts = {"u": uid, "t": start}, get_counts(tx, uid)
    dropped = {state: number for state, number in tx.execute(_count_from, values) if state != "retried"}
    tx.write(_drop_from, values)
    remaining = {state: getattr(counts, state) - dropped.get(state, 0) for state in ("running", "completed", "failed")}
    put_counts(tx, counts._replace(issued=counts.issued - sum(dropped.values()), **remaining))


def drop_array(tx: Tx, uid: str) -> None:
    for statement in _drop_all:
        tx.write(statement, {"u": uid})


def _read_slot(row: Any) -> Slot:
    attempts = tuple(map(TaskAttempt._make, json.loads(row.attempts)))
    return Slot(**{**row._mapping, "fenced": bool(row.fenced), "attempts": attempts})


COUNTS = CachedTable(task_counts.c.uid, TaskCounts._make, order_by=["uid"])
SLOTS = CachedTable(task_slots.c.uid, _read_slot, order_by=["number"])
