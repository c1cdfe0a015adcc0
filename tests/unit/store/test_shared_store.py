"""Two servers that share a PostgreSQL database see each other's writes, and lose their claims when they fail."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.manager import Manager
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.controllers.runtime.membership import STARTUP_RETENTION_SECONDS, Membership
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.node import NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.effect import Applied, Effect
from rmctl.resources.records.resource_usage import Consumption
from rmctl.store import effects, job_usage, nodes, queue, resources, workflow_runs
from rmctl.store.cluster import commits, roster, servers, streams
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.postgres.connection import PostgresConnection
from rmctl.store.cluster.postgres.engine import LOCK
from rmctl.store.cluster.postgres.store import PostgresStore
from rmctl.store.cluster.sealed_secrets import SealedSecrets
from rmctl.store.db import meta
from rmctl.store.db.tables import workflow_runs as runs
from rmctl.store.errors import ClaimLost, Failed, OutOfStep, Refused, StreamMoved
from rmctl.store.notifications import ResourceWritten, RunDue
from rmctl.store.store import notifications_of
from tests.support import postgres
from tests.support.builders import a_pool
from tests.support.effect_workers import try_effect
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import lease_ready
from tests.support.waiting import until

pytestmark = pytest.mark.needs("postgres")
POOL = Ref("pool", "p")


@pytest.fixture
def a(tmp_path: Path, clock: FakeClock) -> Iterator[PostgresStore]:
    with closing(postgres.open_store(postgres.emptied(), tmp_path / "a", clock)) as store:
        yield store


@pytest.fixture
def b(a: PostgresStore, tmp_path: Path, clock: FakeClock) -> Iterator[PostgresStore]:
    with closing(postgres.open_store(a.url, tmp_path / "b", clock)) as store:
        yield store


def join(store: PostgresStore, clock: FakeClock) -> Membership:
    membership = Membership(store, clock, servers.Server(store.server, store.directory.name, "", "", clock.now()))
    membership.renew()
    return membership


def outlive(membership: Membership, clock: FakeClock) -> None:
    """Advances the clock by one lease duration, during which only this server renews its lease."""
    for _ in range(2):
        clock.time += servers.LEASE_SECONDS / 2
        membership.renew()


def count_up(tx) -> int:
    count = (meta.find(tx, "count") or 0) + 1
    meta.put(tx, "count", count)
    return count


def hello(store: PostgresStore, uptime: float, boot: str = "boot") -> None:
    def write(tx):
        streams.take(tx, "box", boot, uptime)
        nodes.put_facts(tx, NodeFacts("box", boot, Inventory(1000, 1, 1), tx.now, 0, connected=True))

    store.write(write)


def record_command(store: PostgresStore) -> None:
    effect = Effect("StartJob", "start/1/1", "agents", {}, target="box")
    store.write(lambda tx: effects.record(tx, resources.create(tx, POOL, a_pool()), effect))


def claim(store: PostgresStore, clock: FakeClock):
    return store.write(lambda tx: effects.claim(tx, "agents", limit=9, token=clock.token))


def test_writes_from_both_servers_are_serialized_and_reach_all_listeners_in_order(a, b) -> None:
    received = {a: [], b: []}
    for store, notes in received.items():
        store.subscribe(notes.extend)
    a.write(lambda tx: resources.create(tx, POOL, a_pool(), labels={"count": "0"}))

    def raise_label(tx):
        pool = resources.get(tx, POOL)
        resources.replace(tx, pool, labels={"count": str(int(pool.labels["count"]) + 1)})

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda store: store.write(raise_label), [a, b] * 15))
    first, second = until(
        lambda: [list(notifications_of(notes, ResourceWritten)) for notes in received.values()],
        lambda both: min(map(len, both)) > 30,
    )
    assert first == second
    assert [int(note.resource.labels["count"]) for note in first] == list(range(31))


def test_reads_and_writes_continue_after_connections_are_terminated(a) -> None:
    a.write(count_up)
    postgres.end_connections(a.url)
    with a.read() as tx:
        assert meta.find(tx, "count") == 1
    assert a.write(count_up) == 2


@pytest.mark.parametrize("stored", [False, True], ids=["before the commit", "before the flush"])
def test_a_write_reports_its_true_outcome_after_a_lost_connection(a, stored: bool) -> None:
    connection = a.writer._connection

    def lose_once() -> None:
        del connection.flush
        if stored:
            connection.driver.statements.drain()  # COMMIT is queued, and would share the flush's round trip
        postgres.end_connections(a.url)
        PostgresConnection.flush(connection)

    connection.flush = lose_once
    (request,) = a.write_all([count_up])
    assert (type(request.error), a.write(count_up)) == ((type(None), 2) if stored else (Failed, 1))


def test_nothing_that_was_acknowledged_or_read_is_lost_in_a_crash(tmp_path: Path, clock: FakeClock) -> None:
    """Without a flush, PostgreSQL would hold both commits in memory for 10 seconds."""
    with (
        closing(postgres.Postgres("wal_writer_delay = 10s", "fsync = off")) as database,
        closing(postgres.open_store(database.url(), tmp_path, clock)) as store,
        store.publishing,
    ):
        store.write(count_up)
        database.crash()
        with pytest.raises(Failed, match="the database is not available"):
            store.write(count_up)
        database.start()
        assert store.write(count_up) == 2
        unflushed = "INSERT INTO commits VALUES (3, 'other', ''); UPDATE meta SET value = '7' WHERE name = 'count'"
        postgres.query(store.url, f"SET synchronous_commit = off; {unflushed}")
        with store.read() as tx:
            assert meta.find(tx, "count") == 7
        database.crash()
        database.start()
        assert store.write(count_up) == 8


def test_a_server_that_stalls_with_the_lock_loses_its_transaction(a) -> None:
    with closing(psycopg.connect(a.url)) as stalled:
        stalled.execute(f"SELECT pg_advisory_xact_lock({LOCK}); INSERT INTO meta VALUES ('count', '9')")
        assert a.write(count_up) == 1
        with pytest.raises(psycopg.OperationalError):
            stalled.commit()


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        ("DELETE FROM commits", "has lost changes"),
        ("UPDATE commits SET server = 'other'", "has lost changes"),
        ("UPDATE commits SET number = number + 100", "was offline too long"),
    ],
)
def test_a_server_stops_writing_if_its_last_commit_is_missing_from_the_log(a, damage: str, reason: str) -> None:
    reported = []
    a.on_out_of_step = reported.append
    a.write(count_up)
    postgres.query(a.url, damage)
    with pytest.raises(OutOfStep, match=reason):
        a.write(count_up)
    assert reason in str(until(lambda: reported)[0])


def test_only_the_server_connected_to_a_node_claims_its_commands(a, b, clock) -> None:
    hello(a, 1)
    record_command(b)
    assert (claim(b, clock), b.write(lambda tx: effects.next_due(tx, "agents"))) == ((), None)
    (old,) = claim(a, clock)
    hello(b, 2)
    with pytest.raises(ClaimLost):
        a.write(lambda tx: effects.record_result(tx, old, Applied("late")))
    assert [claimed.record.attempts for claimed in claim(b, clock)] == [2]


@pytest.mark.parametrize(("uptime", "boot"), [(4, "boot"), (0, "boot"), (9, "another boot")])
def test_a_hello_that_may_be_outdated_wins_only_once_the_node_is_silent(a, b, clock, uptime, boot) -> None:
    hello(a, 5)
    with pytest.raises(StreamMoved):
        hello(b, uptime, boot)
    clock.time += streams.SILENT_SECONDS
    hello(b, uptime, boot)
    assert [store.write(lambda tx: streams.is_local(tx, "box")) for store in (a, b)] == [False, True]


def test_a_server_that_resumes_after_its_lease_expired_is_fenced(a, b, clock) -> None:
    calls = []

    class Driver:
        provider, creates, apply = "agents", frozenset(), calls.append

    sleeper, other = join(a, clock), join(b, clock)
    hello(a, 1)
    record_command(a)
    (old,) = claim(a, clock)
    (key,) = a.write(lambda tx: lease_ready(tx, limit=1))
    outlive(other, clock)
    sleeper.renew()
    workers = EffectWorkers(a, FleetDomain(Fleet(a), clock), clock, Driver(), started_at=0, membership=sleeper)
    try_effect(workers, old)
    with pytest.raises(ClaimLost):
        a.write(lambda tx: queue.settle(tx, key))
    assert (calls, len(claim(b, clock)), b.write(lambda tx: nodes.facts(tx, "box").connected)) == ([], 1, False)


def test_a_lost_server_cannot_keep_a_node_that_connects_later(a, b, clock) -> None:
    _, other = join(a, clock), join(b, clock)
    outlive(other, clock)
    hello(a, 1)
    other.renew()
    assert b.write(lambda tx: streams.find_server(tx, "box")) is None


def test_a_node_is_unheard_only_once_the_server_that_holds_its_stream_is_lost(a, b, clock) -> None:
    def is_unheard(tx) -> bool:
        return resources.get(tx, Ref("node", "box")).status.is_unheard

    join(a, clock)
    connected = NodeStatus(conditions=(condition("Ready", True, "Connected"),))
    node = a.write(lambda tx: resources.create(tx, Ref("node", "box"), {"pool": "p"}))
    a.write(lambda tx: resources.replace_status(tx, node, connected))
    hello(a, 1)
    other = join(b, clock)
    Manager(b, clock, {}, []).take_over()
    assert not b.write(is_unheard)
    outlive(other, clock)
    assert b.write(is_unheard)


def test_a_database_outage_does_not_mark_servers_as_lost(a, b, clock) -> None:
    first, _ = join(a, clock), join(b, clock)
    clock.time += 100
    first.renew()
    assert len(a.write(servers.list_live)) == 2
    outlive(first, clock)
    assert [(server.name, a.write(servers.is_leader)) for server in a.write(servers.list_live)] == [("a", True)]


def test_commits_are_retained_temporarily_for_a_lost_server(a, b, clock) -> None:
    first, _ = join(a, clock), join(b, clock)
    outlive(first, clock)
    assert postgres.query(a.url, "SELECT min(number) FROM commits") == [(1,)]
    clock.time += servers.LOST_RETENTION_SECONDS
    position = a.writer.published.number
    first.renew()
    clock.time += STARTUP_RETENTION_SECONDS
    first.renew()
    outlive(first, clock)
    assert postgres.query(a.url, "SELECT min(number) FROM commits") == [(position,)]


def test_commits_are_retained_for_a_server_that_has_no_lease_yet(a, b, clock) -> None:
    first = join(a, clock)
    for _ in range(15):
        b.write(count_up)
        known = b.writer.published
        outlive(first, clock)
        with a.read() as tx:
            assert commits.since(tx, known)[0] == a.writer.published


def test_a_workflow_stays_on_one_server_until_that_server_is_lost(a, b, clock) -> None:
    _, other, received = join(a, clock), join(b, clock), []
    row = {column.name: 0 for column in runs.c if not column.nullable} | {"run_id": "r", "state": "pending"}
    a.write(lambda tx: tx.write(runs.insert(), row))
    b.subscribe(received.extend)
    begin = lambda tx: workflow_runs.begin(tx, "r")
    run = a.write(begin)
    assert b.write(begin) is None
    outlive(other, clock)
    assert (received, b.write(begin).epoch) == ([RunDue("r")], 2)
    assert (a.write(begin), a.write(lambda tx: workflow_runs.has_moved(tx, run))) == (None, True)


def test_a_server_with_another_key_cannot_join_and_destroys_no_secret(a, b, clock) -> None:
    right, wrong = (SealedSecrets(store, store.directory, clock.token) for store in (a, b))
    a.write(right.join)
    join(a, clock)
    right.put("default", "shop", "word", "plum")
    wrong.put("default", "shop", "word", "quince")
    with pytest.raises(Refused, match="differs from the key of server a"):
        b.write(wrong.join)
    assert right.value("default", "shop", "word") == "plum"
    right.remove("default", "shop")
    assert right.keys("default", "shop") == ()


def test_a_slow_time_query_does_not_skew_the_database_clock() -> None:
    machine = FakeClock(50.0)
    clock = DatabaseClock(machine.now, 7.0)
    clock.adjust(lambda: 1000.0)
    assert clock.now() == 1000.0

    def stalled() -> float:
        machine.time += 60
        return 1001.0

    clock.adjust(stalled)
    assert clock.now() == 1060.0


def test_every_server_sees_the_usage_that_any_of_them_has_stored(a: PostgresStore, b: PostgresStore) -> None:
    uid = a.write(lambda tx: resources.create(tx, POOL, a_pool()).uid)
    for store, node, consumption in ((a, "n1", Consumption(1.5, 2**40)), (b, "n2", Consumption(2, 7))):
        store.write(lambda tx, node=node: job_usage.put_samples(tx, {node: b"\0\xff"}))
        store.write(lambda tx, consumption=consumption: job_usage.add_consumption(tx, uid, consumption))
    for store in (a, b):
        with store.read() as tx:
            assert job_usage.read_samples(tx) == {"n1": b"\0\xff", "n2": b"\0\xff"}
            assert job_usage.get_consumption(tx, uid) == Consumption(3.5, 2**40)


def enroll(store: PostgresStore, clock: FakeClock, name: str = "", duties: tuple[str, ...] = ()) -> Membership:
    clock.time += 1
    membership, home = join(store, clock), store.directory.name
    membership.enroll(roster.ClusterMember(store.server, name or home, home, "", clock.now(), duties=list(duties)))
    return membership


def states(store: PostgresStore) -> list[tuple[str, str]]:
    return [(member.home, member.state) for member in store.write(roster.list_all)]


def test_a_lost_server_stays_a_problem_after_its_lease_is_deleted(a, b, clock) -> None:
    first, _ = enroll(a, clock), enroll(b, clock)
    outlive(first, clock)
    lost_at = clock.time
    clock.time += 2 * servers.LOST_RETENTION_SECONDS
    first.renew()
    outlive(first, clock)
    assert [(str(problem.ref), problem.since) for problem in a.write(roster.list_problems)] == [("server/b", lost_at)]
    assert len(a.write(servers.list_all)) == 1


def test_a_database_outage_or_a_clean_stop_is_no_lost_server(a, b, clock) -> None:
    first, second = enroll(a, clock), enroll(b, clock)
    clock.time += 100
    first.renew()
    assert states(a) == [("a", "running"), ("b", "running")]
    second.stop()
    outlive(first, clock)
    assert (states(a), a.write(roster.list_problems)) == ([("a", "running"), ("b", "stopped")], [])


def test_a_restart_does_not_hide_a_lost_server_of_the_same_name(a, b, clock) -> None:
    first, _ = enroll(a, clock, "host"), enroll(b, clock, "host")
    outlive(first, clock)
    a.write(lambda tx: roster.enroll(tx, roster.ClusterMember("next run", "host", "a", "", clock.now())))
    assert states(a) == [("b", "lost"), ("a", "running")]
    a.write(lambda tx: roster.enroll(tx, roster.ClusterMember("rebuilt", "host", "c", "", clock.now())))
    assert states(a) == [("a", "running"), ("c", "running")]


def test_a_duty_goes_to_a_running_server_that_is_configured_for_it(a, b, clock) -> None:
    first, second = enroll(a, clock), enroll(b, clock, duties=(roster.BACKUP, roster.MAIL))
    first.renew()
    assert [store.write(lambda tx: roster.has_duty(tx, roster.BACKUP)) for store in (a, b)] == [False, True]
    assert [membership.leaves_to_others("messages") for membership in (first, second)] == [True, False]
    outlive(first, clock)
    assert not first.leaves_to_others("messages")
