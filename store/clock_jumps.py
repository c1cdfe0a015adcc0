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


def expiry_cutoff(tx: Tx, retention_seconds: float = 0.0) -> float:
    """Return the Unix time before which data is old enough to be deleted. Every deletion by age starts from this.

    While a jump is in doubt, the time is 0, so that nothing is old enough.
    """
    return tx.now - retention_seconds if find_in_doubt(tx) is None else 0.0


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
    if last_seen is None and swept_at is not None:  # a restored database has no mark, nor has one from 0.5.0
        last_seen = swept_at + DAY
    if last_seen is not None and (gap := tx.now - last_seen) > MARK_INTERVAL_SECONDS + tolerance_seconds:
        put(tx, ClockJump(tx.now, gap, lead_seconds=gap, may_be_downtime=True))
    mark_time(tx)
