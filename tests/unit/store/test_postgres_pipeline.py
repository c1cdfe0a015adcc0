"""PostgreSQL statements share round trips, and their errors still reach the write that caused them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import bindparam, func, insert, select

from rmctl.controllers.runtime.environment import Threads
from rmctl.store import changes, resources
from rmctl.store.cluster.postgres import pipeline
from rmctl.store.cluster.postgres.store import PostgresStore
from rmctl.store.db import meta, tables
from rmctl.store.db.statements import prepared
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import RevisionAdded
from rmctl.store.resource_rows import RESOURCES
from tests.support import postgres
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock

pytestmark = pytest.mark.needs("postgres")
INSERT = prepared(insert(tables.meta))
UPDATE = prepared(tables.meta.update().where(tables.meta.c.name == bindparam("n")))
LABELS = prepared(select(tables.labels.c.value).where(tables.labels.c.uid == bindparam("u")), key=["uid"])
OVERFLOW = prepared(select(func.abs(-(2**63))))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[PostgresStore]:
    with closing(postgres.open_store(postgres.emptied(), tmp_path, FakeClock())) as store, store.publishing:
        yield store


@pytest.fixture
def round_trips(store: PostgresStore, monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Gains an entry for each of the writer's round trips."""
    statements, counted = store.writer._connection.driver.statements, []
    exchange = statements._exchange
    monkeypatch.setattr(statements, "_exchange", lambda *args: (counted.append(None), exchange(*args))[1])
    return counted


def add(tx: Tx, name: str) -> None:
    tx.write(INSERT, {"name": f"x/{name}", "value": "1"})


def names(store: PostgresStore) -> list[str]:
    with store.read() as tx:
        return [name.removeprefix("x/") for name in meta.list_by_prefix(tx, "x/")]


def test_a_transaction_that_reads_nothing_takes_three_round_trips(store, round_trips) -> None:
    """One takes the lock, one sends the writes and savepoints, and one commits."""

    def write(tx: Tx) -> None:
        tx.notify(RevisionAdded(1))
        for number in range(50):
            tx.attempt(partial(add, name=f"{number:02}"))
            tx.defer(UPDATE, {"n": f"x/{number:02}", "value": "2"})

    store.write(write)
    assert (len(round_trips), names(store)) == (3, [f"{number:02}" for number in range(50)])


def test_queries_see_queued_writes(store) -> None:
    def write(tx: Tx) -> tuple[object, ...]:
        add(tx, "a")
        found = meta.find(tx, "x/a")
        add(tx, "b")
        return found, tx.execute(select(tables.meta.c.value).where(tables.meta.c.name == "x/b")).scalar_one()

    assert store.write(write) == (1, "1")


@pytest.mark.parametrize(
    "then",
    [lambda _tx: None, lambda tx: meta.find(tx, "x/a"), lambda tx: tx.execute(select(tables.meta)).all()],
    ids=["commit", "prepared query", "SQLAlchemy query"],
)
def test_a_rejected_statement_fails_only_its_own_request(store, then) -> None:
    requests = store.write_all([partial(add, name="a"), partial(add, name="a"), then, partial(add, name="b")])
    errors = [type(request.error) for request in requests]
    assert (errors, names(store)) == ([type(None), psycopg.errors.UniqueViolation, type(None), type(None)], ["a", "b"])


def test_a_rejected_statement_rolls_back_only_its_subtransaction(store) -> None:
    def write(tx: Tx) -> None:
        add(tx, "a")
        with suppress(psycopg.errors.UniqueViolation):
            tx.attempt(lambda tx: (add(tx, "undone"), add(tx, "a")))
        add(tx, "b")

    store.write(write)
    assert names(store) == ["a", "b"]


def test_a_failed_query_raises_its_own_error_without_a_rerun(store) -> None:
    runs = []

    def write(tx: Tx) -> None:
        runs.append(None)
        add(tx, "a")
        with pytest.raises(psycopg.errors.NumericValueOutOfRange):
            tx.attempt(lambda tx: (add(tx, "undone"), tx.execute(OVERFLOW).all()))

    store.write(write)
    assert (len(runs), names(store)) == (1, ["a"])


def test_a_deferred_row_that_matches_nothing_is_never_committed(store) -> None:
    def write(tx: Tx) -> bool:
        tx.notify(RevisionAdded(1))
        if changed := tx.defer(UPDATE, {"n": "x/missing", "value": "2"}):
            add(tx, "wrong")
        return changed

    assert (store.write(write), names(store)) == (False, [])


def test_a_statement_that_was_skipped_after_an_error_is_prepared_again(store) -> None:
    def write(tx: Tx) -> None:
        add(tx, "a")
        add(tx, "a")
        tx.write(UPDATE, [{"n": "x/a", "value": "2"}] * 2)  # the second execution prepares it

    with pytest.raises(psycopg.errors.UniqueViolation):
        store.write(write)
    assert store.write(lambda tx: (add(tx, "a"), tx.write(UPDATE, {"n": "x/a", "value": "2"}).rowcount)[1]) == 1


def test_a_result_is_reused_until_a_write_could_change_it(store, round_trips) -> None:
    def find(tx: Tx) -> tuple[object, int]:
        before = len(round_trips)
        return meta.find(tx, "x/a"), len(round_trips) - before

    assert [store.write(find), store.write(find)] == [(None, 1), (None, 0)]
    with suppress(ZeroDivisionError):
        store.write(lambda tx: (add(tx, "a"), find(tx), 1 / 0))
    assert store.write(find) == (None, 1)
    assert store.write(lambda tx: (add(tx, "a"), find(tx), find(tx))[1:]) == ((1, 1), (1, 0))


def test_results_and_numbers_are_not_reused_after_another_server_writes(store, tmp_path: Path) -> None:
    def count_up(tx: Tx) -> tuple[int, int]:
        meta.put(tx, "count", (meta.find(tx, "count") or 0) + 1)
        runs.append(None)
        return meta.find(tx, "count"), changes.append(tx, "ADDED", POOL, "u", {})

    runs = []
    with closing(postgres.open_store(store.url, tmp_path / "other", Threads())) as other:
        assert [server.write(count_up) for server in (store, other, store)] == [(1, 1), (2, 2), (3, 3)]
    assert len(runs) == 3


def test_a_cascading_delete_evicts_the_results_of_the_referencing_table(store) -> None:
    pool = store.write(lambda tx: resources.create(tx, POOL, a_pool(), labels={"k": "v"}))
    assert store.write(lambda tx: tx.execute(LABELS, {"u": pool.uid}).all()) == [("v",)]
    store.write(lambda tx: RESOURCES.delete(tx, pool))
    assert store.write(lambda tx: tx.execute(LABELS, {"u": pool.uid}).all()) == []


def test_a_prefetched_query_shares_the_next_round_trip(store, round_trips) -> None:
    def read(tx: Tx) -> int:
        before = len(round_trips)
        tx.prefetch(LABELS, {"u": "u"})
        assert (meta.find(tx, "x/a"), tx.execute(LABELS, {"u": "u"}).all()) == (None, [])
        return len(round_trips) - before

    # A query's first run in a process waits for its column names.
    store.write(lambda tx: (meta.find(tx, "x/other"), tx.execute(LABELS, {"u": "other"}).all()))
    assert store.write(read) == 1


def test_the_queue_and_the_prepared_statements_are_bounded(store, round_trips, monkeypatch) -> None:
    monkeypatch.setattr(pipeline, "MAX_QUEUED", 10)
    monkeypatch.setattr(pipeline, "MAX_PREPARED", 15)
    driver = store.writer._connection.driver

    def write(_tx: Tx) -> int:
        before = len(round_trips)
        for number in range(35):
            driver.execute(f"SELECT {number // 2}", ())
        return len(round_trips) - before

    assert store.write(write) == 3
    store.write(partial(add, name="a"))
    assert (driver.value("SELECT count(*) FROM pg_prepared_statements") < 15, names(store)) == (True, ["a"])
