"""Selects the backups that a `keep` policy no longer retains, for volumes and for the server.

`restic forget --keep-…` cannot leave manual backups out of its counts, and its rules differ between versions.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from rmctl.resources.instants import rfc3339
from rmctl.resources.records.event import Event

RECENT_HOURS = 48
KEEP_RECENT = f"--keep-within={RECENT_HOURS}h"
MAX_REMOVALS = 500
"""Bounds an agent's result and an event's payload. The next scheduled backup removes the rest."""
MAX_NAMED_REMOVALS = 5
REMOVED = "BackupsRemoved"


class RetentionCandidate(NamedTuple):
    """A good backup. Its day, week and month are those in the time zone of `at`, as in restic."""

    at: datetime
    id: str
    is_manual: bool = False


PERIODS: Mapping[str, Callable[[RetentionCandidate], Hashable]] = {
    "last": lambda backup: backup.id,
    "daily": lambda backup: backup.at.date(),
    "weekly": lambda backup: backup.at.isocalendar()[:2],
    "monthly": lambda backup: (backup.at.year, backup.at.month),
}


def select_expired(
    backups: Iterable[RetentionCandidate], keep: Mapping[str, int], now: datetime
) -> list[RetentionCandidate]:
    """Return the backups to remove, oldest first.

    Only scheduled backups count towards a rule. A manual backup expires once the scheduled backups after it fill every
    rule. A backup that is dated in the future is kept, and does not count.
    """
    past = sorted(backup for backup in backups if backup.at <= now)
    scheduled = [backup for backup in past if not backup.is_manual]
    rules = [(PERIODS[rule], count) for rule, count in keep.items() if count]
    if not scheduled or not rules:
        return []
    kept: set[RetentionCandidate] = set()
    is_filled = True
    for period_of, count in rules:
        last_per_period = sorted({period_of(backup): backup for backup in scheduled}.values())
        kept.update(last_per_period[-count:])
        is_filled = is_filled and len(last_per_period) >= count
    if not is_filled:
        kept.add(scheduled[0])  # as current versions of restic do
    oldest = min(kept)
    kept.update(backup for backup in past if backup.is_manual and (backup > oldest or not is_filled))
    recent = now - timedelta(hours=RECENT_HOURS)
    return [backup for backup in past if backup.at < recent and backup not in kept][:MAX_REMOVALS]


def parse_flags(flags: Iterable[str]) -> dict[str, int]:
    """Return the counts in a request's `keep`. Raises ValueError for an unknown rule, which might retain more."""
    keep = {}
    for flag in flags:
        if rule := re.fullmatch(rf"--keep-({'|'.join(PERIODS)})=([0-9]+)", flag):
            keep[rule[1]] = int(rule[2])
        elif flag != KEEP_RECENT:
            raise ValueError(f'unknown retention rule "{flag}"')
    return keep


def removal_event(removed: Sequence[tuple[str, float]]) -> Event:
    """`removed` holds each backup's short ID and time."""
    named = ", ".join(f"{backup_id} ({rfc3339(int(at))})" for backup_id, at in removed[:MAX_NAMED_REMOVALS])
    if len(removed) > MAX_NAMED_REMOVALS:
        named += f" and {len(removed) - MAX_NAMED_REMOVALS} more"
    payload = {"backups": [backup_id for backup_id, _ in removed]}
    return Event(REMOVED, f"removed the backups that backup.keep no longer retains: {named}", payload=payload)
