"""Keys that a transaction wakes and may reconcile itself: they get a row only if it does not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import Claim
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import Clocked
from tests.support.queue_keys import take_due

OTHER = Ref("pool", "other")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    made = Store.open(tmp_path, Clocked(), WATCHES)
    yield made
    made.close()


def rows(store: Store) -> list[tuple[str, float, int]]:
    with store.read() as tx:
        return [(row.name, row.available_at, row.errors) for row in queue.list_all(tx)]


def woken(store: Store, then: Callable[[Tx, Claim], Any]) -> list[tuple[str, float, int]]:
    """Create a pool, and let the same transaction reconcile its key; returns the rows that are left."""

    def write(tx: Tx) -> None:
        resources.create(tx, POOL, a_pool())
        (claim,) = take_due(tx)
        then(tx, claim)

    store.write(write)
    return rows(store)


def test_a_key_that_is_reconciled_at_once_never_has_a_row(store: Store) -> None:
    statements: list[str] = []
    store.writer._connection.driver.set_trace_callback(statements.append)
    assert woken(store, queue.settle) == []
    assert [text for text in statements if "INTO queue" in text or "FROM queue WHERE queue.kind" in text] == []


def test_a_key_that_is_left_has_a_row_after_the_commit(store: Store) -> None:
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    assert rows(store) == [("local", 1000.0, 0)]
    assert [claim.ref for claim in store.write(take_due)] == [POOL]


def test_a_key_that_is_woken_during_its_pass_stays_due(store: Store) -> None:
    def again(tx: Tx, claim: Claim) -> None:
        queue.enqueue(tx, POOL)
        queue.settle(tx, claim)

    assert woken(store, again) == [("local", 1000.0, 0)]


def test_a_delay_counts_unless_the_key_was_woken_meanwhile(store: Store) -> None:
    assert woken(store, lambda tx, claim: queue.requeue(tx, claim, 30.0)) == [("local", 1030.0, 0)]
    store.write(lambda tx: queue.remove(tx, POOL))

    def again(tx: Tx) -> None:
        resources.create(tx, OTHER, a_pool())
        (claim,) = take_due(tx)
        queue.enqueue(tx, OTHER)
        queue.requeue(tx, claim, 30.0)

    store.write(again)
    assert rows(store) == [("other", 1000.0, 0)]


def test_an_error_is_counted(store: Store) -> None:
    assert woken(store, lambda tx, claim: queue.fail(tx, claim, 5.0)) == [("local", 1005.0, 1)]


def test_what_an_undone_part_did_to_a_key_is_undone(store: Store) -> None:
    """Also if that part gave the key a row."""

    def undone(tx: Tx, claim: Claim) -> None:
        def part(inner: Tx) -> None:
            queue.fail(inner, claim, 5.0)
            raise RuntimeError

        with pytest.raises(RuntimeError):
            tx.attempt(part)
        queue.enqueue(tx, POOL)
        queue.settle(tx, claim)

    assert woken(store, undone) == [("local", 1000.0, 0)]


def test_a_deleted_resource_leaves_no_key(store: Store) -> None:
    def write(tx: Tx) -> None:
        resources.request_deletion(tx, resources.create(tx, POOL, a_pool()))

    store.write(write)
    assert rows(store) == []
