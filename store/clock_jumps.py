"""The latest forward jump of the clock, stored for other servers, for previews, and to outlast a restart."""

from __future__ import annotations

from rmctl.resources.records.clock_jump import ClockJump
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

NAME = f"{meta.CLUSTER_PREFIX}clock-jump"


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
