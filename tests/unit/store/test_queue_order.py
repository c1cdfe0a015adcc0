"""Work queue ordering, and the cost of claiming from a long queue."""

from __future__ import annotations

from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db.statements import Statement
from rmctl.store.db.tables import queue as table
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import claim_ready
from tests.support.stores import only_sqlite

LONG, SHORT = 100_000, 1_000


def put(store: Store, clock: FakeClock, kind: str, name: str, at: float) -> None:
    clock.time = at
    store.write(lambda tx: queue.enqueue(tx, Ref(kind, name)))


def take(store: Store, limit: int = 1) -> list[str]:
    def reconcile(tx: Tx) -> list[str]:
        claims = claim_ready(tx, limit)
        for claim in claims:
            queue.settle(tx, claim)
        return [claim.ref.name for claim in claims]

    return store.write(reconcile)


@pytest.mark.req("T27")
def test_keys_of_one_kind_are_served_in_order_of_ready_time(store: Store, clock: FakeClock) -> None:
    for name, at in (("b", 1000.0), ("c", 1001.0), ("a", 1002.0)):
        put(store, clock, "pool", name, at)
    assert [take(store) for _ in range(4)] == [["b"], ["c"], ["a"], []]


@pytest.mark.req("T27")
def test_a_busy_kind_does_not_starve_others(store: Store, clock: FakeClock) -> None:
    """Each key of the busy kind is enqueued again as soon as it is served."""
    for number in range(10):
        put(store, clock, "job", f"j-{number}", 1000.0)
    put(store, clock, "pool", "p", 1000.5)
    served: list[str] = []
    while "p" not in served:
        clock.time += 0.1
        (name,) = take(store)
        served.append(name)
        if name != "p":
            put(store, clock, "job", name, clock.time)
    assert served == [*(f"j-{number}" for number in range(10)), "p"]


@pytest.mark.req("T27")
def test_interruptions_come_before_drains_and_drains_before_the_rest(store: Store, clock: FakeClock) -> None:
    for kind, at in (("job", 1000.0), ("drain", 1010.0), ("interruption", 1020.0)):
        put(store, clock, kind, kind, at)
    assert [take(store) for _ in range(3)] == [["interruption"], ["drain"], ["job"]]


@pytest.mark.req("T27")
def test_a_key_that_has_waited_longer_than_a_head_start_comes_first(store: Store, clock: FakeClock) -> None:
    started = 1000.0 + queue.HEAD_STARTS["interruption"]
    for kind, name, at in (("job", "old", 999.0), ("job", "new", 1001.0), ("interruption", "i", started)):
        put(store, clock, kind, name, at)
    assert take(store, limit=3) == ["old", "i", "new"]


@pytest.mark.req("T27")
@pytest.mark.parametrize("limit", [1, 10])
def test_keys_from_one_transaction_are_served_in_enqueue_order(store: Store, limit: int) -> None:
    """A key that was waiting for a retry gets a new position. A key that is already ready keeps its position."""
    store.write(lambda tx: [queue.enqueue(tx, Ref("job", name), tx.now + 30) for name in "abc"])
    store.write(lambda tx: [queue.enqueue(tx, Ref("job", name)) for name in "cdabc"])
    assert [name for _ in range(4) for name in take(store, limit)] == list("cdab")


@pytest.mark.req("T26")
@only_sqlite
def test_ready_keys_come_from_an_index_without_a_scan_or_a_sort(store: Store) -> None:
    with store.read() as tx:
        due, next_due, urgent = (
            _explain(tx, statement) for statement in (queue._ready, queue._next_due, queue._urgent)
        )
    assert due == ["SEARCH queue USING INDEX ix_queue_lane_available_at (lane=? AND available_at<?)"]
    assert next_due == ["SEARCH queue USING INDEX ix_queue_lane_available_at (lane=?)"]
    assert urgent[0] == "SEARCH queue USING INDEX sqlite_autoindex_queue_1 (kind=?)"


def _explain(tx: Tx, statement: Statement) -> list[str]:
    sql = str(statement.element.compile(dialect=tx.connection.dialect))
    driver = tx.connection.connection.dbapi_connection
    rows = driver.execute(f"EXPLAIN QUERY PLAN {sql}", [1] * sql.count("?"))
    return [row[-1] for row in rows]


@pytest.mark.req("T26")
@pytest.mark.slow
def test_the_cost_of_a_claim_does_not_grow_with_the_queue(tmp_path: Path, clock: FakeClock) -> None:
    """Cost is measured in SQLite virtual machine steps."""
    steps = []
    for count in (SHORT, LONG):
        store = Store.open(tmp_path / str(count), clock, WATCHES, synchronous="OFF")
        store.write(lambda tx, count=count: tx.write(table.insert(), [_row(number) for number in range(count)]))
        steps.append([_steps(store) for _ in range(5)])
        store.close()
    short, long = (sorted(samples)[2] for samples in steps)
    assert long <= 1.2 * short


def _row(number: int) -> dict[str, object]:
    name = {"kind": "job", "project": "default", "name": f"j-{number}"}
    times = {"available_at": 900.0 + number / LONG, "enqueued_at": 900.0}
    return {**name, **times, "wakes": 1, "errors": 0, "conflicts": 0, "lease_generation": 0}


def _steps(store: Store) -> int:
    count = 0

    def step() -> int:
        nonlocal count
        count += 1
        return 0

    driver = store.writer._connection.driver
    driver.set_progress_handler(step, 1)
    assert len(take(store)) == 1
    driver.set_progress_handler(None, 1)
    return count
