"""The state of the server's scheduled backups, which alerts and `rmctl doctor` read."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.backups import OVERDUE
from rmctl.resources.durations import HOUR, format_duration
from rmctl.resources.names import Ref
from rmctl.resources.records.problem import ProblemCondition
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance.backups import VerifiedBackup

NAME = "scheduled-backup"
LOCK_HOLDERS = "backup-lock-holders"


class ScheduledBackups(NamedTuple):
    """`since` is when `to` was first configured, and `error` is why the latest attempt failed."""

    to: str
    max_age_hours: float
    since: float
    good_at: float | None = None
    error: str = ""


class TakenBackup(NamedTuple):
    to: str
    database: VerifiedBackup


def find(tx: Tx) -> ScheduledBackups | None:
    stored = meta.find(tx, NAME)
    return None if stored is None else ScheduledBackups(**stored)


def put(tx: Tx, state: ScheduledBackups) -> None:
    meta.put(tx, NAME, state._asdict())


def remove(tx: Tx) -> None:
    meta.remove(tx, NAME)


def add_lock_holder(tx: Tx, host: str) -> set[str]:
    """Record that `host` is about to lock the repository. Returns all hosts that have since the last good backup."""
    hosts = {host, *(meta.find(tx, LOCK_HOLDERS) or ())}
    meta.put(tx, LOCK_HOLDERS, sorted(hosts))
    return hosts


def clear_lock_holders(tx: Tx) -> None:
    meta.remove(tx, LOCK_HOLDERS)


def find_overdue(tx: Tx) -> ProblemCondition | None:
    state = find(tx)
    if state is None or tx.now < (due := (state.good_at or state.since) + state.max_age_hours * HOUR):
        return None
    message = f"no good backup in {state.to} for over {format_duration(state.max_age_hours * HOUR)}"
    message += f": {state.error}" if state.error else ""
    return ProblemCondition(Ref("server", "server"), "server", OVERDUE, OVERDUE, message, due, {})
