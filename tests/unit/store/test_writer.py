"""Group commit: a failing write does not affect others, and no write returns before it is stored."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Sequence

import pytest
from sqlalchemy import text

from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.errors import Full, WriteInsideWrite
from rmctl.store.notifications import KeyDue
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.stores import only_sqlite

PUT = text("INSERT INTO meta VALUES (:name, '1')")


def names(store: Store) -> set[str]:
    with store.read() as tx:
        return set(tx.execute(text("SELECT name FROM meta WHERE name != 'store'")).scalars())


def run_batch(store: Store, *functions) -> list[object]:
    """Runs the functions as one batch, by blocking the writer until all of them are queued."""
    hold, held = threading.Event(), threading.Event()
    results: list[object] = [None] * len(functions)

    def block(_tx):
        held.set()
        hold.wait()

    def submit(number: int, fn) -> None:
        try:
            results[number] = store.write(fn)
        except BaseException as error:
            results[number] = error

    blocker = threading.Thread(target=store.write, args=(block,))
    blocker.start()
    held.wait()
    threads = [threading.Thread(target=submit, args=(n, fn)) for n, fn in enumerate(functions)]
    for thread in threads:
        thread.start()
    while len(store.writer._open.requests) < len(functions):
        threading.Event().wait(0.001)
    hold.set()
    for thread in (blocker, *threads):
        thread.join()
    return results


def put(name: str):
    return lambda tx: tx.write(PUT, {"name": name}).rowcount


def test_waiting_writes_share_one_commit(store: Store) -> None:
    before = store.writer.commits
    assert run_batch(store, put("a"), put("b"), put("c")) == [1, 1, 1]
    assert (names(store), store.writer.commits - before) == ({"a", "b", "c"}, 2)


def test_a_failing_write_does_not_affect_others_in_its_batch(store: Store) -> None:
    def half(tx):
        tx.write(PUT, {"name": "half"})
        raise RuntimeError("no")

    first, second, third = run_batch(store, put("a"), half, put("c"))
    assert (first, str(second), third, names(store)) == (1, "no", 1, {"a", "c"})


@pytest.mark.parametrize("end", [SystemExit, KeyboardInterrupt, GeneratorExit])
def test_a_write_or_a_read_that_dies_leaves_no_transaction_open(store: Store, end: type[BaseException]) -> None:
    def dying(tx):
        tx.write(PUT, {"name": "half"})
        raise end

    with pytest.raises(end):
        store.write(dying)
    first, second, third = run_batch(store, put("a"), dying, put("c"))
    assert (first, type(second), third) == (1, end, 1)
    with pytest.raises(end), store.read():
        raise end
    assert names(store) == {"a", "c"}


def test_other_writes_are_retried_after_sqlite_aborts_their_transaction(store: Store) -> None:
    """SQLite rolls back the whole transaction on a full disk."""
    runs: list[str] = []

    def counted(name: str):
        def fn(tx):
            runs.append(name)
            return tx.write(PUT, {"name": name}).rowcount

        return fn

    def full(tx):
        tx.write(text("ROLLBACK"))
        raise RuntimeError("gone")

    first, second, third = run_batch(store, counted("a"), full, counted("c"))
    assert (first, str(second), third) == (1, "gone", 1)
    assert (names(store), runs) == ({"a", "c"}, ["a", "a", "c"])


@pytest.mark.req("B113")
@only_sqlite
def test_writes_fail_on_a_full_disk_and_succeed_once_there_is_space(store: Store) -> None:
    pages = store.write(lambda tx: tx.execute(text("PRAGMA page_count")).scalar_one())
    connection = store.writer._connection.driver
    connection.execute(f"PRAGMA max_page_count={pages}")
    fill = lambda tx: tx.write(text("INSERT INTO meta VALUES ('big', :b)"), {"b": "x" * 1_000_000})
    with pytest.raises(Full, match="disk full"):
        store.write(fill)
    assert names(store) == set()
    connection.execute("PRAGMA max_page_count=1000000")
    store.write(fill)
    assert names(store) == {"big"}


def test_a_write_inside_a_write_raises(store: Store) -> None:
    with pytest.raises(WriteInsideWrite):
        store.write(lambda tx: store.write(put("inner")))
    assert names(store) == set()


def test_listeners_are_notified_of_a_commit_before_the_write_returns(store: Store) -> None:
    received: list[object] = []
    store.subscribe(received.extend)

    def noted(tx):
        tx.write(PUT, {"name": "a"})
        tx.notify(KeyDue(Ref("pool", "p"), 1.0))
        return list(received)

    def failing(tx):
        tx.notify(KeyDue(Ref("pool", "p"), 2.0))
        raise RuntimeError

    assert store.write(noted) == []
    assert received == [KeyDue(Ref("pool", "p"), 1.0)]
    with pytest.raises(RuntimeError):
        store.write(failing)
    assert received == [KeyDue(Ref("pool", "p"), 1.0)]


def test_a_caller_commits_its_own_write_if_no_other_is_in_progress(store: Store) -> None:
    seen = store.write(lambda _tx: threading.current_thread())
    assert seen is threading.current_thread()


def test_one_of_several_writes_may_fail_alone(store: Store) -> None:
    def refused(_tx):
        raise RuntimeError("no")

    before = store.writer.commits
    first, second, third = store.write_all([put("a"), refused, put("c")])
    assert (first.result, str(second.error), third.result) == (1, "no", 1)
    assert (names(store), store.writer.commits - before) == ({"a", "c"}, 1)


def test_an_empty_batch_returns_immediately(store: Store) -> None:
    hold, held = threading.Event(), threading.Event()

    def block(_tx):
        held.set()
        hold.wait()

    blocker = threading.Thread(target=store.write, args=(block,))
    blocker.start()
    held.wait()
    assert store.write_all(()) == []
    hold.set()
    blocker.join()


class CountingHook:
    """A commit hook that stores a name alongside every write that sends notifications."""

    def __init__(self, name: str, error: Exception | None = None) -> None:
        self.name = name
        self.error = error
        self.results: list[object] = []

    def applies(self, notifications):
        return bool(notifications)

    def run(self, tx):
        put(self.name)(tx)
        if self.error is not None:
            raise self.error
        return self.name

    def committed(self, result):
        self.results.append(result)


def put_and_notify(name: str):
    def fn(tx):
        tx.notify(KeyDue(Ref("pool", "p"), 1.0))
        return put(name)(tx)

    return fn


def test_a_hook_shares_the_commit_of_the_write_that_it_applies_to(store: Store) -> None:
    hook = CountingHook("r")
    store.add_commit_hook(hook)
    before = store.writer.commits
    store.write(put("a"))
    alone = list(hook.results)
    store.write(put_and_notify("b"))
    assert (alone, hook.results, names(store), store.writer.commits - before) == ([], ["r"], {"a", "b", "r"}, 2)


def test_a_failing_hook_does_not_affect_the_write(store: Store) -> None:
    hook = CountingHook("r", RuntimeError("no"))
    store.add_commit_hook(hook)
    assert store.write(put_and_notify("a")) == 1
    assert (hook.results, names(store)) == ([], {"a"})


def test_a_hook_does_not_run_with_a_failed_write(store: Store) -> None:
    hook = CountingHook("r")
    store.add_commit_hook(hook)

    def failing(tx):
        put_and_notify("a")(tx)
        raise RuntimeError("no")

    with pytest.raises(RuntimeError, match="no"):
        store.write(failing)
    assert (hook.results, names(store)) == ([], set())


def test_a_write_is_stored_once_even_if_a_listener_fails(store: Store) -> None:
    """A listener failure is a bug, so the error propagates to the caller."""

    def broken(_notes):
        raise sqlite3.OperationalError("no such table")

    store.subscribe(broken)
    runs: list[str] = []

    def counted(tx):
        runs.append("a")
        return put_and_notify("a")(tx)

    with pytest.raises(sqlite3.OperationalError):
        store.write(counted)
    assert (names(store), runs) == ({"a"}, ["a"])


def test_writes_succeed_after_a_listener_has_failed(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every write in the failed batch receives the error."""
    monkeypatch.setattr("rmctl.controllers.runtime.environment.RESTART_DELAY_SECONDS", 0.0)
    faults = iter([LookupError("a listener's fault")])

    def fault(notes):
        if len(notes) == 2:
            raise next(faults)

    store.subscribe(fault)
    results = run_batch(store, put_and_notify("a"), put_and_notify("b"))
    assert [type(result) for result in results] == [LookupError, LookupError]
    assert run_batch(store, put("c"), put("d")) == [1, 1]
    assert names(store) == {"a", "b", "c", "d"}


def test_a_listener_can_read_the_committed_change(store: Store) -> None:
    """The listener uses a separate connection, which sees only committed rows."""
    seen: list[Ref | None] = []

    def listen(notes: Sequence[object]) -> None:
        with store.read() as tx:
            pool = resources.find(tx, POOL)
            seen.append(pool.ref if pool is not None else None)

    store.subscribe(listen)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(lambda tx: queue.enqueue(tx, POOL))
    assert seen == [POOL, POOL]
