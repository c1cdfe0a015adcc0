"""Creates the volumes of the jobs in a database that predates the `volume` kind, under their old engine names."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from rmctl.controllers.fleet.volumes.lookup import new_id
from rmctl.controllers.fleet.volumes.requests import ensure
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Copy, VolumeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.copies import SHARED, legacy_name
from rmctl.store import listing, queue, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.maintenance import epochs

UPGRADED = "volumes-created"


def create_existing_volumes(tx: Tx) -> None:
    """Run once per database, before any reconcile. A volume that this misses is reported by its node as unclaimed."""
    if meta.find(tx, UPGRADED):
        return
    now, epoch = whole_milliseconds(tx.now), epochs.get_number(tx)
    for ref, node, claim in list(_find_volumes(tx)):
        if node is not None and (name := _old_engine_name(ref)) is not None:
            copy_id = new_id(0, node, name)
            copy = Copy(id=copy_id, node=node, name=name, state="current", since=now, claim=claim, first_claim=claim)
            ensure(tx, ref, VolumeStatus(copies=(copy,), epoch=epoch))
    meta.put(tx, UPGRADED, value=True)


def _find_volumes(tx: Tx) -> Iterator[tuple[Ref, str | None, str]]:
    """Yield each volume with its node and claim. A bundle's binding comes first, and so takes precedence."""
    for ref in (*listing.list_refs(tx, "bundle"), *listing.list_refs(tx, "job")):
        with suppress(Corrupt):
            match resources.find(tx, ref):
                case Bundle() as bundle:
                    for role, data in bundle.status.data.items():
                        for name, claim in data.volumes.items():
                            yield Ref("volume", f"{ref.name}.{role}.{name}", ref.project), data.node, claim
                case Job() as job:
                    for name, volume in job.spec.volumes.items():
                        queue.enqueue(tx, ref)
                        yield Ref("volume", volume, ref.project), job.volume_node, job.claim_on(name)


def _old_engine_name(volume: Ref) -> str | None:
    """Return the engine volume that held this volume's data before 0.3.0, or None if there was none."""
    owner, _, name = volume.name.rpartition(".")
    if not owner:
        return None
    return legacy_name(volume.project, owner if owner.count(".") == 2 else f"{owner}.{SHARED}", name)
