"""Every restore increases the database epoch."""

from __future__ import annotations

from pathlib import Path

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.maintenance import epochs, restore
from rmctl.store.maintenance.epochs import Epoch
from rmctl.store.store import Store


def epoch_of(data: Path) -> Epoch:
    store = Store.open(data, Threads(), WATCHES)
    try:
        with store.read() as tx:
            return epochs.get(tx)
    finally:
        store.close()


def test_the_epoch_increases_even_with_the_same_backup_or_a_slow_clock(tmp_path: Path) -> None:
    original = epoch_of(tmp_path / "original")
    restored = []
    for source, target, now in (("original", "first", 100), ("original", "second", 200), ("second", "third", 50)):
        restore.restore(tmp_path / source / "state.db", tmp_path / target, by="me", now=now)
        restored.append(epoch_of(tmp_path / target))
    assert (original.number, bool(original.store_id)) == (0, True)
    assert restored == [Epoch(original.store_id, number) for number in (100, 200, 201)]
