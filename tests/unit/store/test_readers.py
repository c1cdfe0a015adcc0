"""The connections behind snapshots are shared between threads, and only a few stay open."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from threading import Thread

import psutil
import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store import changes
from rmctl.store.store import MAX_IDLE_READERS, Store


@pytest.fixture
def file_store(tmp_path):
    with closing(Store.open(tmp_path, Threads(), WATCHES)) as store:
        yield store


def open_readers(store):
    """Each connection has its own descriptor for the WAL, and one of them is the writer's."""
    return sum(file.path == f"{store.address}-wal" for file in psutil.Process().open_files()) - 1


def read(store):
    with store.read() as tx:
        changes.head(tx)


def test_short_lived_threads_share_one_connection(file_store):
    for _ in range(20):
        thread = Thread(target=read, args=(file_store,))
        thread.start()
        thread.join()
    assert open_readers(file_store) == 1


def test_a_burst_of_snapshots_leaves_only_a_few_connections_open(file_store):
    with ExitStack() as snapshots:
        for _ in range(3 * MAX_IDLE_READERS):
            changes.head(snapshots.enter_context(file_store.read()))
        assert open_readers(file_store) == 3 * MAX_IDLE_READERS
    assert open_readers(file_store) == MAX_IDLE_READERS


def test_a_snapshot_that_outlives_the_store_closes_its_connection(file_store):
    with suppress(LookupError), file_store.read() as tx:
        changes.head(tx)
        file_store.close()
        raise LookupError
    assert open_readers(file_store) == -1
