"""Decides whether the locks on a restic repository were left behind, for volumes and for the server.

restic itself removes another machine's lock only after 30 minutes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

REFRESH_INTERVAL = timedelta(minutes=6)
"""A running restic renews its lock every five minutes."""


def are_abandoned(locks: Sequence[Mapping[str, Any]], is_lost: Callable[[str], bool], now: datetime) -> bool:
    """Return True if there are locks, and each belongs to a lost host. restic can remove only all of them at once.

    A lost host may be merely cut off, and still pruning. So an exclusive lock must also have missed its renewal.
    """
    return bool(locks) and all(
        is_lost(lock.get("hostname", ""))
        and (not lock.get("exclusive") or now - datetime.fromisoformat(lock["time"]) >= REFRESH_INTERVAL)
        for lock in locks
    )
