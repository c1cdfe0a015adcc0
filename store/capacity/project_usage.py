"""What each project has been charged for in each pool, per UTC day."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import delete, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.records.daily_usage import HISTORY_DAYS, DailyUsage
from rmctl.store import clock_jumps
from rmctl.store.capacity.usage import DAY_SECONDS, day_of
from rmctl.store.db import meta
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import project_usage
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import UsageAdded

CURSOR = "usageCursor"
"""The key of the `Cursor` in the `meta` table."""

_insert = insert(project_usage)
_add = prepared(
    _insert.on_conflict_do_update(
        index_elements=["day", "pool", "project"],
        set_={name: project_usage.c[name] + _insert.excluded[name] for name in ("gpu_seconds", "vcpu_seconds")},
    )
)


class Cursor(NamedTuple):
    """The rows cover the time before `at`, and the placement log up to entry `number`."""

    at: float = 0.0
    number: int = 0


def get_cursor(tx: Tx) -> Cursor:
    return Cursor(*meta.find(tx, CURSOR) or ())


def add(tx: Tx, rows: Sequence[DailyUsage], start: Cursor, end: Cursor) -> None:
    """Add the usage between two cursors, and drop expired rows. Does nothing if another server was faster."""
    if get_cursor(tx) != start:
        return
    for row in rows:
        tx.write(_add, row._asdict())
    meta.put(tx, CURSOR, list(end))
    first_day = first_retained_day(end.at)
    if first_day != first_retained_day(start.at):
        cutoff = round(clock_jumps.expiry_cutoff(tx, retention_seconds=tx.now - first_day))
        tx.write(delete(project_usage).where(project_usage.c.day < cutoff))
    if rows:
        tx.notify(UsageAdded(tuple(rows), first_day))


def list_since(tx: Tx, day: int) -> tuple[DailyUsage, ...]:
    rows = select(project_usage).where(project_usage.c.day >= day).order_by(*project_usage.primary_key)
    return tuple(DailyUsage(*row) for row in tx.execute(rows))


def first_retained_day(now: float) -> int:
    return day_of(now) - (HISTORY_DAYS - 1) * DAY_SECONDS
