"""Cleanup on deletion: cancelled runs, forced removal, and orphans (resources whose owner no longer exists)."""

from __future__ import annotations

from typing import Any

from sqlalchemy import select

from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource
from rmctl.store import events, nodes, resources, workflow_runs
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt


def cancel_runs(tx: Tx, resource: ManagedResource[Any, Any]) -> None:
    for run in workflow_runs.list_active(tx, resource.uid):
        workflow_runs.cancel(tx, run, f"{resource.ref.kind}/{resource.key} is being deleted")


def remove(tx: Tx, resource: ManagedResource[Any, Any]) -> None:
    """Delete a resource that has no children or open effects. Running instances are retained for the audit to find."""
    alive = [instance for instance in nodes.list_instances(tx, uid=resource.uid) if instance.alive]
    cancel_runs(tx, resource)  # an earlier deletion may have started cleanup runs
    resources.drop_finalizers(tx, resource)
    for instance in alive:
        nodes.put_instance(tx, instance)


def find_orphans(tx: Tx) -> tuple[str, ...]:
    """Return the UIDs of all orphans."""
    owners = table.alias()
    owned = select(owners.c.uid).where(owners.c.uid == table.c.owner).exists()
    return tuple(tx.execute(select(table.c.uid).where(table.c.owner.is_not(None), ~owned)).scalars())


def delete_orphan(tx: Tx, uid: str) -> None:
    """Request an orphan's deletion. A corrupt orphan is skipped, because reading it already reports the error."""
    try:
        orphan = resources.by_uid(tx, uid)
    except Corrupt:
        return
    if orphan is not None and not orphan.deleting:
        events.add(tx, orphan.ref, uid, Event("Orphaned", "its owner no longer exists", "Warning"))
        resources.request_deletion(tx, orphan)
