"""The workload that is traced: `python -m tests.powerloss.run DIRECTORY SYNCHRONOUS`.

Logs each resource's name after its write is acknowledged.
"""

from __future__ import annotations

import os
import sys
import threading
from functools import partial
from pathlib import Path

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import a_bundle

WRITERS = 3
WRITES_PER_WRITER = 12


def main(directory: Path, synchronous: str) -> None:
    store = Store.open(directory, Threads(), WATCHES, synchronous=synchronous)
    store.write(_checkpoint_often)
    ack_log = os.open(directory / "acknowledged", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    writers = [threading.Thread(target=_write, args=(store, ack_log, number)) for number in range(WRITERS)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    store.close()


def _checkpoint_often(tx: Tx) -> None:
    """Make SQLite run checkpoints during the trace."""
    tx.connection.exec_driver_sql("PRAGMA wal_autocheckpoint=40")


def _write(store: Store, ack_log: int, number: int) -> None:
    for count in range(WRITES_PER_WRITER):
        name = f"b-{number}-{count}"
        store.write(partial(resources.create, ref=Ref("bundle", name, "default"), document=a_bundle()))
        os.write(ack_log, f"{name}\n".encode())


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
