"""No ID is issued twice, even by a restored backup."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from rmctl.controllers.registry import WATCHES
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.labels import ID_LABEL
from rmctl.store.db.engine import DATABASE, open_engine
from rmctl.store.maintenance.restore import restore
from rmctl.store.notifications import ResourceWritten
from rmctl.store.store import Store
from tests.simulation.lab.lab_api import OPERATOR, apply_document
from tests.simulation.laws import Laws
from tests.simulation.model.disk import Disk
from tests.support.builders import a_bundle
from tests.support.stores import bypass_writer

if TYPE_CHECKING:
    from tests.simulation.world import World


class IdLaws(Laws):
    """With the trait `restore`, a backup from before the first ID is restored next to the running server."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        assert world.mix is not None
        self._holders: dict[int, Bundle] = {}
        self._backup: bytes | None = None
        if "restore" in world.mix.traits and isinstance(world.disk, Disk):
            world.mix.finales.append(self._restore)

    def notified(self, note: object) -> None:
        if isinstance(note, ResourceWritten) and isinstance(note.resource, Bundle):
            self._issue(note.resource)

    def committed(self, notes: object) -> None:
        assert self.world.mix is not None
        if self._backup is None and self._restore in self.world.mix.finales:
            self._backup = self.world.disk.check_connection.driver.serialize()

    def _issue(self, bundle: Bundle) -> None:
        """An array has one more ID per task."""
        if ID_LABEL not in bundle.labels:
            return
        first, tasks = int(bundle.labels[ID_LABEL]), sum(entry.tasks.size for entry in bundle.spec.jobs if entry.tasks)
        for number in range(first, first + tasks + 1):
            if (holder := self._holders.setdefault(number, bundle)).uid != bundle.uid:
                self.world.fail(f"the ID {number} of {holder.ref} is issued again, to {bundle.ref}")

    def _restore(self) -> None:
        """Restore the same backup twice, and submit a bundle each time."""
        assert self._backup is not None
        document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"generateName": "job-"}}
        for _ in range(2):
            self.world.scheduler.sleep(2.0)
            self.world.counts["restores"] += 1
            with TemporaryDirectory() as directory:
                backup, data = Path(directory, "backup.db"), Path(directory, "data")
                _write_without_triggers(self._backup, backup)
                restore(backup, data, by=OPERATOR.name, now=self.world.scheduler.now)
                engine = open_engine(data / DATABASE, synchronous="OFF")
                with bypass_writer(Store(engine, self.world.outside, WATCHES)) as tx:
                    self._issue(apply_document(tx, OPERATOR, document | {"spec": a_bundle()}))
                engine.dispose()


def _write_without_triggers(image: bytes, path: Path) -> None:
    path.write_bytes(image)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("PRAGMA synchronous=OFF")
        for kind, name in connection.execute("SELECT type, name FROM sqlite_master WHERE name GLOB 'sim_*'").fetchall():
            connection.execute(f"DROP {kind} {name}")
