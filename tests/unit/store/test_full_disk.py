"""On a full disk, no lost write is acknowledged, and the server recovers when space is freed."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path
from random import Random

import pytest
from sqlalchemy import text

from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.errors import Full
from rmctl.store.store import Store
from tests.support.builders import POOL, a_bundle, a_job_entry, a_pool
from tests.support.database_limit import limit
from tests.support.fake_environment import FakeClock

PUT = text("INSERT INTO meta VALUES (:name, :value)")


@pytest.mark.req("B113")
@pytest.mark.parametrize("seed", range(25))
def test_exactly_the_stored_writes_of_a_batch_are_acknowledged(tmp_path: Path, clock: FakeClock, seed: int) -> None:
    """Writes that share a transaction with an oversized write are either retried or reported as failed."""
    random = Random(seed)
    store = Store.open(tmp_path, clock, WATCHES)
    limit(store, random.randrange(6))
    acknowledged: set[str] = set()
    for batch in range(4):
        sizes = {f"{batch}-{number}": random.choice([10, 10, 500, 6_000, 40_000]) for number in range(6)}
        puts = [partial(_put, name=name, size=size) for name, size in sizes.items()]
        results = store.write_all(puts)
        assert all(result.error is None or isinstance(result.error, Full) for result in results)
        acknowledged |= {name for name, result in zip(sizes, results, strict=True) if result.error is None}
    limit(store, None)
    store.close()
    reopened = Store.open(tmp_path, clock, WATCHES)
    with reopened.read() as tx:
        stored = set(tx.execute(text("SELECT name FROM meta WHERE name != 'store'")).scalars())
    reopened.close()
    assert stored == acknowledged


def _put(tx, name: str, size: int) -> None:
    tx.write(PUT, {"name": name, "value": "x" * size})


@pytest.mark.req("B113")
def test_a_manager_survives_a_full_disk_and_reconciles_everything_later(tmp_path: Path) -> None:
    store = Store.open(tmp_path, Threads(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    manager = Manager(store, Threads(), {c.kind: c for c in CONTROLLERS}, [])
    committed = threading.Event()
    store.subscribe(lambda _notes: committed.set())
    manager.start()
    limit(store, 3)
    created: list[str] = []
    while _created(store, f"b-{len(created)}"):
        created.append(f"b-{len(created)}")
    with store.read() as tx:
        assert {bundle.name for bundle in resources.list_all(tx, "bundle")} == set(created)
    limit(store, None)
    store.write(lambda tx: resources.create(tx, Ref("bundle", "last", "default"), _large()))
    while not _all_reconciled(store, len(created) + 1):
        committed.wait(0.2)
        committed.clear()
    manager.stop()
    store.close()


def _created(store: Store, name: str) -> bool:
    """Creates a bundle, and returns False if the disk is full."""
    try:
        store.write(partial(resources.create, ref=Ref("bundle", name, "default"), document=_large()))
    except Full:
        return False
    return True


def _large():
    return a_bundle(a_job_entry(env={"WORDS": "x" * 5000}))


def _all_reconciled(store: Store, count: int) -> bool:
    with store.read() as tx:
        queued = any(row.kind == "bundle" for row in queue.list_all(tx))
        return len(resources.list_all(tx, "job")) == count and not queued


class SharedClock(FakeClock):
    """A fake clock whose monotonic time equals its wall time."""

    def monotonic(self) -> float:
        return self.time


def test_silence_does_not_count_while_heartbeats_cannot_be_stored(tmp_path: Path) -> None:
    """A node whose heartbeats could not be stored is not declared lost as soon as space is freed."""
    clock = SharedClock()
    store = Store.open(tmp_path, clock, WATCHES)
    limit(store, 0)
    clock.time = 1300.0
    with pytest.raises(Full):
        store.write(partial(_put, name="big", size=1_000_000))
    limit(store, None)
    clock.time = 1310.0
    assert (store.listening_since(1000.0), store.listening_since(1305.0)) == (1300.0, 1305.0)
    store.close()
