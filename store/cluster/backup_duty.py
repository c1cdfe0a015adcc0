"""Decides whether this server may take the scheduled backup on request."""

from __future__ import annotations

from rmctl.resources.commands import quoted
from rmctl.store import pauses
from rmctl.store.cluster import roster
from rmctl.store.db.transaction import Tx


def find_obstacle(tx: Tx) -> str | None:
    """Return why this server must not take a backup on request."""
    if pauses.find_restore_time(tx) is not None:
        # The restore may be a trial, whose snapshot would become the latest, and lock the real server out.
        return f"a restored server takes no backups until it is resumed; run {quoted('resume server')} first"
    if roster.has_duty(tx, roster.BACKUP):
        return None
    if names := [member.name for member in roster.list_running(tx) if roster.BACKUP in member.duties]:
        return f"server {names[0]} takes the backups; connect to it with --server"
    return "no running server has [backup] settings"
