"""Finds the bundle volumes that nodes must remove, because their bundle's status no longer lists them."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.api.agents.messages import JobDirectory
from rmctl.resources.kinds.bundle import Bundle
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt


def is_deleted(tx: Tx, volume: JobDirectory) -> bool:
    """Return True unless the volume's bundle lists it.

    A volume without an ID is newer than the backup that the database was restored from. Nobody has asked to delete it,
    so it is kept for as long as its bundle exists, as a job's volume is.
    """
    name, _, role = volume.job.rpartition(".")
    try:
        bundle = resources.by_name(tx, Bundle, name, volume.project)
    except Corrupt:  # a damaged row must neither delete data nor keep the node from connecting
        return False
    if bundle is None or not volume.uid:
        return bundle is None
    data = bundle.status.data.get(role)
    return data is None or data.volumes.get(volume.volume) != volume.uid


def list_deleted_volumes(before: Bundle, after: Bundle | None) -> Iterator[tuple[str, JobDirectory]]:
    """Yield each volume that a write or deletion of the bundle has deleted, with its node.

    Notifying that node is only a shortcut: agents also ask about their volumes when they connect, and periodically.
    """
    replicas = () if after is None else after.status.data.values()
    retained = {volume_id for data in replicas for volume_id in data.volumes.values()}
    for role, data in before.status.data.items():
        for name, volume_id in data.volumes.items():
            if data.node is not None and volume_id not in retained:
                yield data.node, JobDirectory(before.project, f"{before.name}.{role}", volume_id, name)
