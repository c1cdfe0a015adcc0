"""A process that competes for keys in a shared store: `python -m tests.support.two_writers DATABASE LOG`.

It prints "ready", waits for a line on stdin, drains the queue, and logs every key that it completes.
"""

from __future__ import annotations

import importlib
import sqlite3
import sys
from pathlib import Path
from typing import Any

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store import queue
from rmctl.store.db.engine import library_warning, open_engine
from rmctl.store.store import Store

CLAIM_BATCH_SIZE = 5


def driver() -> Any:
    """A SQLite driver without the WAL-reset race, which lets two writers corrupt the file."""
    return sqlite3 if library_warning() is None else importlib.import_module("pysqlite3.dbapi2")


def main(database: Path, log: Path) -> int:
    """Return the number of keys completed."""
    environment = Threads()
    store = Store(open_engine(database, synchronous="OFF", module=driver()), environment, WATCHES)
    store.start()
    print("ready", flush=True)
    sys.stdin.readline()
    completed = 0
    with log.open("a") as log_file:
        while claims := store.write(
            lambda tx: list(
                queue.claim(tx, queue.MAIN, CLAIM_BATCH_SIZE, lambda _: 1.0, lease=queue.Lease(environment.token))
            )
        ):
            for claim in claims:
                log_file.write(f"{claim.ref.name}\n")
                store.write(lambda tx, claim=claim: queue.settle(tx, claim))  # type: ignore[misc]
                completed += 1
    store.close()
    return completed


if __name__ == "__main__":
    print(main(Path(sys.argv[1]), Path(sys.argv[2])), flush=True)
