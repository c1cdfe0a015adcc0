"""Restore drills, which run beside the actions of the `backups` group."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.resources.canonical_json import Document
from rmctl.resources.model import updated
from rmctl.resources.records.copies import Snapshot
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from tests.simulation.storage.volume_mix import SHARED

if TYPE_CHECKING:
    from tests.simulation.storage.volume_mix import VolumeMix

DRILLS_PER_RUN = 3


def run_drills(mix: VolumeMix) -> None:
    """Each drill is requested or scheduled, and may fail. Other actions can replace the policy meanwhile."""
    mix.begin("backup")
    for _ in range(DRILLS_PER_RUN):
        mix.world.scheduler.sleep(mix.pick(5.0, 12.0))
        verify = {"job": mix.store["jobName"], "command": [mix.pick("count", "count", "false")]}
        mix.request(partial(_set_verify, verify))
        mix.request(mix.pick(_make_due, partial(volume_requests.begin, ref=SHARED, action="verify")))


def drill_empty_backup(mix: VolumeMix) -> None:
    """The backup is from before the volume's first write."""
    mix.begin("backup")
    mix.world.scheduler.sleep(8.0)
    volume = mix.world.data_laws.volumes.get(SHARED.name)
    if volume is None or not (snapshots := mix.world.storage.snapshots.get(volume.repository or "")):
        return
    empty = Snapshot("eeeeeeee", 0.0, 0, "files", snapshots[0][0].host)
    snapshots.insert(0, (empty, frozenset()))
    mix.request(partial(_set_verify, {"job": mix.store["jobName"], "command": ["true"]}))
    mix.begin("verify", snapshot=empty.id)
    mix.world.scheduler.sleep(8.0)


def _set_verify(verify: Document, tx: Tx) -> None:
    volume = resources.get(tx, SHARED)
    if (backup := volume.document.get("backup")) is not None:
        resources.replace(tx, volume, document={**volume.document, "backup": {**backup, "verify": verify}})


def _make_due(tx: Tx) -> None:
    volume = resources.get(tx, SHARED)
    resources.replace_status(tx, volume, updated(volume.status, next_drill_at=int(tx.now)))
    queue.enqueue(tx, SHARED)
