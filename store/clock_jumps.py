"""The latest forward jump of the clock, stored for other servers, for previews, and to outlast a restart."""

from __future__ import annotations

from rmctl.resources.durations import DAY
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

NAME = f"{meta.CLUSTER_PREFIX}clock-jump"
LAST_SEEN = f"{meta.CLUSTER_PREFIX}clock"
MARK_INTERVAL_SECONDS = 300.0


def find(tx: Tx) -> ClockJump | None:
    stored = meta.find(tx, NAME)
    return None if stored is None else ClockJump(**stored)


def find_in_doubt(tx: Tx) -> ClockJump | None:
    jump = find(tx)
    return jump if jump is not None and jump.is_in_doubt(tx.now) else None


def put(tx: Tx, jump: ClockJump | None) -> None:
    if jump is None:
        meta.remove(tx, NAME)
    else:
        meta.put(tx, NAME, jump._asdict())


def mark_time(tx: Tx) -> None:
    """Store the time every few minutes, so that the next server to start can compare its clock with it."""
    last_seen = meta.find(tx, LAST_SEEN)
    if last_seen is None or abs(tx.now - last_seen) >= MARK_INTERVAL_SECONDS:
        meta.put(tx, LAST_SEEN, tx.now)


def doubt_gap(tx: Tx, swept_at: float | None, tolerance_seconds: float) -> None:
    """Treat a start long after the last stored time as a jump, since downtime and a wrong clock look the same."""
    last_seen = meta.find(tx, LAST_SEEN)
    # A restored database has no mark, nor has one from 0.5.0. Its last sweep may be a day older than its last use.
    known = swept_at if last_seen is None else last_seen
    if known is not None and (gap := tx.now - known) > MARK_INTERVAL_SECONDS + tolerance_seconds:
        lead_seconds = max(0.0, gap - DAY) if last_seen is None else gap
        put(tx, ClockJump(tx.now, gap, lead_seconds, may_be_downtime=True))
    mark_time(tx)
