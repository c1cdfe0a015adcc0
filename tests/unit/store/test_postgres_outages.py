"""The store when PostgreSQL stops responding, loses its replica, fails over, or runs behind PgBouncer."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest
from structlog.testing import capture_logs

from rmctl.api.http.threads import Threads as HttpThreads
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.cluster.postgres.driver import LOCK
from rmctl.store.cluster.postgres.engine import open_engine
from rmctl.store.cluster.postgres.store import Limits, PostgresStore
from rmctl.store.db import meta
from rmctl.store.errors import Failed, OutcomeUnknown, Refused
from rmctl.store.maintenance import backups
from tests.fixtures.postgres_relay import postgres_relay  # noqa: F401
from tests.support import postgres
from tests.support.builders import a_pool
from tests.support.proxies import Relay, pgbouncer
from tests.support.waiting import until

pytestmark = [pytest.mark.needs("postgres"), pytest.mark.slow]
QUICK = Limits(timeout_seconds=2.0)


def count_up(tx) -> int:
    count = (meta.find(tx, "count") or 0) + 1
    meta.put(tx, "count", count)
    return count


def count(store: PostgresStore) -> int:
    with store.read() as tx:
        return meta.find(tx, "count")


def opened(url: str, directory: Path, limits: Limits = postgres.DEFAULT_LIMITS) -> closing[PostgresStore]:
    return closing(postgres.open_store(url, directory, Threads(), limits=limits))


def read_concurrently(store: PostgresStore, readers: int) -> list[int]:
    """Each reader holds its connection briefly, which forces the pool to open several."""

    def read(_number: int) -> int:
        with store.read() as tx:
            tx.connection.exec_driver_sql("SELECT pg_sleep(0.05)")
            return count(store)

    with ThreadPoolExecutor(readers) as pool:
        return list(pool.map(read, range(readers)))


def test_unresponsive_connections_are_replaced_and_the_outage_is_logged_once(relay: Relay, tmp_path: Path) -> None:
    with opened(relay.url, tmp_path, QUICK) as store, capture_logs() as logged:
        store.write(count_up)
        assert read_concurrently(store, 4) == [1] * 4
        relay.freeze()
        with pytest.raises(Failed, match="the database is not available: no response within 2 s"):
            store.write(count_up)
        until(lambda: not store.write_problem)
        assert (store.write(count_up), read_concurrently(store, 4)) == (2, [2] * 4)
    events = [line["event"] for line in logged if "write to its database" in line["event"]]
    assert events == ["this server cannot write to its database", "this server can write to its database again"]


@pytest.mark.anyio
async def test_a_commit_without_a_response_is_never_reported_as_not_stored(relay: Relay, tmp_path: Path) -> None:
    received = []

    def count_and_lose_the_response(tx) -> int:
        tx.notify("counted")
        relay.silence_after = b"COMMIT"
        return count_up(tx)

    with opened(relay.url, tmp_path, QUICK) as store, closing(HttpThreads(store)) as threads:
        store.write(count_up)
        store.subscribe(received.extend)
        with pytest.raises(OutcomeUnknown, match="the write may have been stored"):
            await threads.write(count_and_lose_the_response)
        with pytest.raises(Failed, match="not available"):
            await threads.write(count_up)
        with pytest.raises(Failed, match="not available"):
            count(store)
        assert received == []
        relay.silent = False
        until(lambda: not store.write_problem)
        assert (received, store.write(count_up)) == (["counted"], 3)


def test_a_write_that_is_queued_behind_an_unconfirmed_commit_fails_and_the_store_closes(
    relay: Relay, tmp_path: Path
) -> None:
    def lose_the_response(tx) -> int:
        relay.silence_after = b"COMMIT"
        return count_up(tx)

    with ThreadPoolExecutor() as pool:
        with opened(relay.url, tmp_path, QUICK) as store:
            unconfirmed = pool.submit(store.write, lose_the_response)
            until(lambda: relay.silent)
            with pytest.raises(Failed):
                store.write(count_up)
            assert not unconfirmed.done()
        with pytest.raises(Failed, match="lost the database connection during a write, which may or may not be stored"):
            unconfirmed.result()


def test_writes_time_out_behind_a_busy_lock_while_reads_continue(tmp_path: Path) -> None:
    url = postgres.emptied()
    with opened(url, tmp_path, QUICK) as store:
        store.write(count_up)
        with closing(psycopg.connect(url)) as busy:
            busy.execute(f"SELECT pg_advisory_xact_lock({LOCK})")
            busy.pgconn.send_query(b"SELECT pg_sleep(1000)")
            with pytest.raises(Failed, match="another transaction has held the write lock for 2 s"):
                store.write(count_up)
            assert count(store) == 1
            busy.cancel_safe()
        until(lambda: not store.write_problem)
        assert store.write(count_up) == 2


def test_a_missing_synchronous_replica_is_reported_and_leaks_no_backends(tmp_path: Path) -> None:
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    with ExitStack() as stack:
        primary = stack.enter_context(closing(postgres.Postgres("fsync = off")))
        replica = stack.enter_context(closing(postgres.Postgres(replica_of=primary)))
        primary.configure("synchronous_standby_names", "*")
        pool = stack.enter_context(ThreadPoolExecutor())
        store = stack.enter_context(opened(primary.url(), tmp_path, QUICK))
        store.write(count_up)
        replica.crash()
        unconfirmed = pool.submit(store.write, count_up)
        first = until(lambda: postgres.query(primary.url(), waiting))
        assert "if there is a synchronous replica, it may be down" in until(lambda: store.write_problem)
        with pytest.raises(Failed, match="synchronous replica"):
            count(store)
        until(lambda: postgres.query(primary.url(), waiting), lambda now: now and first[0] not in now)
        assert not unconfirmed.done()
        replica.start()
        assert unconfirmed.result() == 2
        until(lambda: not store.write_problem)
        assert store.write(count_up) == 3


def test_a_former_primary_that_comes_back_is_never_used(tmp_path: Path) -> None:
    with ExitStack() as stack:
        old = stack.enter_context(closing(postgres.Postgres("fsync = off")))
        new = stack.enter_context(closing(postgres.Postgres(replica_of=old)))
        old.configure("synchronous_standby_names", "*")
        url = f"{old.url()},{new.directory}"
        with opened(url, tmp_path / "a") as store:
            stopped = []
            store.on_out_of_step = stopped.append
            store.write(count_up)
            old.configure("synchronous_standby_names", "")
            old.crash()
            new.promote()
            store.write(lambda tx: (count_up(tx), resources.create(tx, Ref("pool", "p"), a_pool())))
            old.start()
            assert read_concurrently(store, 16) == [2] * 16
            postgres.end_connections(new.url())
            assert (store.write(count_up), read_concurrently(store, 4)) == (3, [3] * 4)

            new.crash()
            for call in (lambda: count(store), lambda: store.write(count_up)):
                with pytest.raises(Failed, match=f"{old.directory}: it is a former primary"):
                    call()
            new.start()
            assert (store.write(count_up), stopped) == (4, [])

        with opened(url, tmp_path / "without history") as store:
            assert count(store) == 4
        assert backups.make(open_engine(url), tmp_path / "backup.db").rows["resources"] == 1
        new.crash()
        with pytest.raises(Refused, match=f"{new.directory} may have them. Bring that host back") as caught:
            postgres.open_store(url, tmp_path / "a", Threads())
        assert "restore" not in str(caught.value)


def test_an_open_connection_to_a_database_that_lacks_commits_serves_no_read(tmp_path: Path) -> None:
    url = postgres.emptied()
    with opened(url, tmp_path) as store:
        store.write(count_up)
        assert count(store) == 1
        postgres.query(url, "DELETE FROM commits")
        with pytest.raises(Failed, match="is missing commits that this server has seen"):
            count(store)


@pytest.mark.needs("pgbouncer")
@pytest.mark.parametrize(
    "settings",
    [("pool_mode = transaction",), ("pool_mode = transaction", "server_round_robin = 1"), ("pool_mode = statement",)],
    ids=["transaction", "round robin", "statement"],
)
def test_a_pooler_that_shares_sessions_is_rejected(tmp_path: Path, settings: tuple[str, ...]) -> None:
    with pgbouncer(postgres.emptied(), *settings) as url:
        with ThreadPoolExecutor() as pool:
            list(pool.map(postgres.query, [url] * 2, ["SELECT pg_sleep(0.1)"] * 2))
        with pytest.raises(Refused, match="rmctl needs session mode: set pool_mode = session"):
            postgres.open_store(url, tmp_path, Threads())


@pytest.mark.needs("pgbouncer")
def test_servers_within_their_limit_share_a_pool_in_session_mode(tmp_path: Path) -> None:
    limits = Limits(connections=5)
    with (
        pgbouncer(postgres.emptied(), "default_pool_size = 10") as url,
        opened(url, tmp_path / "a", limits) as a,
    ):
        a.write(count_up)
        assert read_concurrently(a, 32) == [1] * 32
        with opened(url, tmp_path / "b", limits) as b:
            assert (b.write(count_up), read_concurrently(b, 32), read_concurrently(a, 32)) == (2, [2] * 32, [2] * 32)


@pytest.mark.needs("pgbouncer")
def test_reads_do_not_block_on_an_exhausted_pooler(tmp_path: Path) -> None:
    """With this timeout, a read that blocked in the pooler would hang the test."""
    with (
        pgbouncer(postgres.emptied(), "default_pool_size = 4", "query_wait_timeout = 0") as url,
        opened(url, tmp_path, Limits(timeout_seconds=3600)) as store,
    ):
        store.write(count_up)
        assert read_concurrently(store, 32) == [1] * 32


def test_a_read_fails_if_no_connection_becomes_free(tmp_path: Path) -> None:
    release = threading.Event()
    holding = threading.Event()

    def hold() -> None:
        with store.read():
            holding.set()
            release.wait()

    with opened(postgres.emptied(), tmp_path, Limits(2.0, connections=4)) as store, ThreadPoolExecutor() as pool:
        pool.submit(hold)
        holding.wait()
        try:
            with pytest.raises(Failed, match="no database connection became available within 2 s"):
                count(store)
        finally:
            release.set()
