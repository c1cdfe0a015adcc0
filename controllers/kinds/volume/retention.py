"""Decides what a backup may remove from its repository, and reports what it has removed."""

from __future__ import annotations

from typing import Literal

from rmctl.controllers.fleet.volumes.lookup import Site
from rmctl.controllers.messages import counted
from rmctl.resources.kinds.volume import Operation, VolumeBackup
from rmctl.resources.records.copies import Snapshot
from rmctl.resources.records.event import Event
from rmctl.resources.records.retention import KEEP_RECENT, RECENT_HOURS, REMOVED, removal_event


def flags(policy: VolumeBackup, operation: Operation) -> tuple[str, ...]:
    """A manual backup removes nothing. An agent of 0.3.0 passes the flags to restic, so it needs `KEEP_RECENT`."""
    if policy.keep is None or _is_manual(operation):
        return ()
    return (*policy.keep.flags(), KEEP_RECENT)


def trigger(operation: Operation, site: Site) -> Literal["", "schedule", "manual"]:
    if not site.is_current:
        return ""
    return "manual" if _is_manual(operation) else "schedule"


def find_warning(policy: VolumeBackup, operation: Operation, site: Site) -> str | None:
    if policy.keep is None or not _is_manual(operation) or site.is_current:
        return None
    return (
        f"the agent on {site.name} is too old to mark a backup as manual, so after {RECENT_HOURS} hours backup.keep "
        "counts this one as scheduled; upgrade the agent"
    )


def _is_manual(operation: Operation) -> bool:
    return not operation.automatic or operation.request is not None


def list_events(snapshot: Snapshot) -> tuple[Event, ...]:
    events = []
    if snapshot.expired:
        events.append(removal_event(snapshot.expired))
    if snapshot.discarded:
        events.append(Event(REMOVED, f"removed {counted(snapshot.discarded, 'incomplete snapshot')} of failed backups"))
    return tuple(events)
