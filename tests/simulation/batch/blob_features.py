"""Uploads of directories that race with garbage collection, for the `batch` profile."""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING

from sqlalchemy import update

from rmctl.api.http.undo_guarding import guard_rollout
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.blobs import blob_digest
from rmctl.store import resources
from rmctl.store.db import tables
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import blobs
from tests.simulation.model.undoing import CALLER
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix
    from tests.simulation.world import World

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


@register(TRAITS, 0.25)
def directory(mix: Mix) -> None:
    mix.web.setdefault("files", {})


@register(ACTIONS, 12, requires=("directory",))
def new_directory(mix: Mix) -> None:
    """Refer to a blob an hour after uploading it, while the server may be collecting it. Upload again if it is gone."""
    world = mix.world
    for _ in range(mix.pick(1, 2)):
        digest = blob_digest(f"{mix.next_version():064x}")
        while True:
            _upload(world, digest)
            mix.later(partial(_collect_garbage, mix), mix.pick(0.0, 0.0, 2.0))
            world.scheduler.sleep(0.2)
            manifest = deepcopy(mix.bundle)
            manifest["jobs"][mix.bundle["jobs"].index(mix.web)]["files"]["lib"] = {"blob": digest}
            if world.client.write(partial(_apply, manifest, digest)) is True:
                break
        mix.web["files"]["lib"] = {"blob": digest}


def _upload(world: World, digest: str) -> None:
    """Try once. A fault between two of the writes leaves an abandoned upload."""
    upload = world.client.write(lambda tx: blobs.begin_upload(tx, BUNDLE.project, digest, len(digest)))
    if (
        isinstance(upload, str)
        and world.client.write(lambda tx: blobs.add_chunk(tx, upload, 0, digest.encode())) is True
    ):
        world.client.write(lambda tx: blobs.finish_upload(tx, upload, BUNDLE.project, digest))
    world.client.write(lambda tx: tx.write(update(tables.blobs).values(at=tx.now - blobs.RETENTION_SECONDS - 1)))


def _apply(manifest: Document, digest: str, tx: Tx) -> bool:
    if blobs.find(tx, BUNDLE.project, digest) is None:
        return False
    stored = resources.get(tx, BUNDLE)
    if stored.document != manifest:
        guard_rollout(tx, CALLER, resources.replace(tx, stored, document=manifest))
    return True


def _collect_garbage(mix: Mix) -> None:
    with mix.world.committed() as tx:
        writes = list(blobs.collect_garbage(tx))
    for write in writes:
        mix.world.scheduler.sleep(mix.pick(0.0, 0.5, 0.5))
        mix.world.client.write(write)
        mix.world.counts["blob collections"] += 1
