"""Deferred writes are indistinguishable from direct writes to every caller."""

from __future__ import annotations

import gc
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from random import Random

import pytest
from sqlalchemy import func, select, update
from structlog.testing import capture_logs

from benchmarks.cycle import OneEffect
from benchmarks.one_thread import SteppedEnvironment
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import Absent, Applied, Effect
from rmctl.resources.records.event import AUDIT, Event
from rmctl.resources.records.resource_usage import Consumption
from rmctl.store import changes, effects, events, job_usage, nodes, queue, resources
from rmctl.store.capacity import ledger, placement_log, windows
from rmctl.store.db import tables
from rmctl.store.db.statements import Statement, prepared
from rmctl.store.errors import InsufficientCapacity, StoreError
from rmctl.store.maintenance import memory_audit
from rmctl.store.resource_rows import RESOURCES
from rmctl.store.specs import managed_fields
from rmctl.store.store import Store
from tests.support import postgres
from tests.support.builders import POOL, a_bundle, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import bypass_writer

LATER = Ref("reservation", "later", "default")
UNENCODABLE = "\ud800"
"""A lone surrogate, which no driver can encode."""


class Hook:
    def __init__(self, run) -> None:
        self.run = run
        self.results = []

    def applies(self, _notes) -> bool:
        return not self.results

    def committed(self, result) -> None:
        self.results.append(result)


def add_event(tx, message):
    return events.add(tx, POOL, "u", Event("Noted", message))


def logged_events(store):
    with store.read() as tx:
        return [(change.revision, change.document["message"]) for change in changes.since(tx, 0)]


def claim(name, milli):
    return Allocation(name, name, Ref("job", name, "default"), name, "local", "n", milli)


def claim_and_answer(tx, answers):
    claims = effects.claim(tx, "agents", limit=2, token=lambda: "token")
    return claims, [
        effects.record_result(tx, claimed, answer) for claimed, answer in zip(claims, answers, strict=False)
    ]


def step(tx, draw, seen):
    """Performs a random write and read on a small set of resources, so that operations often overlap."""
    name, other = (f"r{draw.randrange(4)}" for _ in range(2))
    ref, number = Ref("pool", name), draw.randrange(4)
    get_pool = partial(resources.get, tx, ref)
    timed = replace(claim(name, 1 + number), owner=LATER, starts_at=9000.0 + number, ends_at=9001.0 + number)
    choices = [
        lambda: resources.create(tx, Ref("pool", name), a_pool(), uid=name, owner=other, labels={"k": other}),
        lambda: resources.create(tx, Ref("node", name), {"pool": "local"}, uid=f"n{name}", labels={"k": other}),
        lambda: resources.replace_status(tx, get_pool(), PoolStatus(node_count=number)),
        lambda: resources.replace(tx, get_pool(), labels={"k": other} if number else {}),
        lambda: resources.request_deletion(tx, get_pool()),
        lambda: resources.drop_finalizers(tx, resources.get(tx, Ref("node", name))),
        lambda: events.add(tx, ref, name, Event(AUDIT if number % 2 else "Noted", other)),
        lambda: effects.record(tx, get_pool(), Effect("Run", other, "agents", {"n": number % 2})),
        lambda: claim_and_answer(tx, [Applied("id"), Absent()][number % 3 :]),
        lambda: effects.withdraw(tx, name, other),
        lambda: ledger.reserve(tx, claim(name, 1 + number)),
        lambda: ledger.reserve(tx, timed),
        lambda: ledger.release(tx, name),
        lambda: (ledger.unblock if number else ledger.block)(tx, "n", "cordoned"),
        lambda: nodes.put_instance(tx, Instance(name, other, "primary", "n", number, "running")),
        lambda: nodes.drop_instances(tx, name),
        lambda: nodes.put_facts(tx, NodeFacts(name, other, Inventory(8, 1, 1), tx.now, 0, connected=True)),
        lambda: nodes.set_report_seq(tx, name, number),
        lambda: managed_fields.put(tx, get_pool().uid, other, {"n": number}),
        lambda: queue.enqueue(tx, ref, tx.now + number),
        lambda: resources.list_all(tx, "node"),
        lambda: tx.cache.clear() if number == 0 else None,
    ]
    reads = [
        lambda: (resources.by_uid(tx, name), resources.children(tx, other)),
        lambda: (resources.labelled(tx, "pool", "k", other), resources.labelled(tx, "node", "k", other)),
        lambda: (effects.list_of(tx, name), effects.any_open(tx, other), nodes.list_instances(tx, uid=name)),
        lambda: (ledger.list_allocations(tx, uid=name), ledger.list_allocations(tx, node="n")),
        lambda: (nodes.facts(tx, name), ledger.blocks(tx, "n"), windows.required(tx, timed)),
        lambda: (managed_fields.find(tx, name, other), managed_fields.managers(tx, name)),
    ]
    seen += [draw.choice(choices)(), draw.choice(reads)()]


def part(tx, draw, seen, depth):
    for _ in range(5):
        try:
            tx.attempt(
                partial(part, depth=depth - 1, draw=draw, seen=seen) if depth else partial(step, draw=draw, seen=seen)
            )
        except StoreError as error:
            seen.append(type(error))
    if draw.random() < 0.3:
        raise StoreError("undone")


def transaction(tx, seed, runs):
    """Records each run, so that a transaction retried by the writer shows up as a difference."""
    runs.append([])
    ledger.set_capacity(tx, "n", "local", {"vcpu": (8, 8)})
    part(tx, Random(seed), runs[-1], 1)


def content(store):
    """Returns all rows, without the connection-specific columns: enqueue sequence and server ID."""
    ignored = {tables.queue.c.sequence, tables.effects.c.server}
    with store.read() as tx:
        return {
            table.name: sorted(
                tx.execute(select(*(column for column in table.c if column not in ignored))).all(),
                key=str,
            )
            for table in tables.metadata.sorted_tables
            if table.name not in ("meta", "commits", "servers")
        }


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
def test_cached_and_uncached_reads_agree_across_writes_failures_and_rollbacks(store, seed):
    expected, runs = [], []
    with closing(Store.in_memory(FakeClock(), WATCHES)) as plain:
        for number in range(8):
            with suppress(StoreError), bypass_writer(plain) as tx:
                transaction(tx, f"{seed}/{number}", expected)
            with suppress(StoreError):
                store.write(partial(transaction, seed=f"{seed}/{number}", runs=runs))
        assert runs == expected
        assert content(store) == content(plain)
    assert memory_audit.verify(store.writer) == ()


LOOKUPS = {
    "by name": lambda tx: resources.find(tx, Ref("bundle", "b", "default")),
    "by uid": lambda tx: resources.by_uid(tx, "a"),
    "by owner": lambda tx: resources.children(tx, "owner"),
    "by kind": lambda tx: resources.list_all(tx, "bundle"),
    "equal event": lambda tx: events.add(tx, POOL, "a", Event("ResourceCreated", "created")) == 1,
    "instances": lambda tx: nodes.list_instances(tx, uid="a"),
    "effects": lambda tx: effects.list_of(tx, "a"),
    "claims of a job": lambda tx: ledger.list_allocations(tx, uid="a"),
    "claims on a node": lambda tx: ledger.list_allocations(tx, node="n"),
    "timed claims": lambda tx: (
        windows.required(tx, replace(claim("b", 3), starts_at=9000.0, ends_at=9001.0, owner=LATER))["vcpu"] < 3
    ),
    "amounts": lambda tx: ledger.FREE.list(tx, "n") == (("vcpu", 7),),
    "fields": lambda tx: managed_fields.find(tx, "a", "me"),
    "managers": lambda tx: managed_fields.managers(tx, "a"),
}


@pytest.mark.parametrize("name", LOOKUPS)
def test_a_lookup_finds_deferred_rows_after_cache_eviction(store, name):
    def write(tx):
        ledger.set_capacity(tx, "n", "local", {"vcpu": (8, 8)})
        bundle = resources.create(tx, Ref("bundle", "b", "default"), a_bundle(), uid="a", owner="owner")
        effects.list_of(tx, "a")
        effects.record(tx, bundle, Effect("Run", "run", "agents", {}))
        ledger.reserve(tx, replace(claim("a", 1), starts_at=1000.0, ends_at=2000.0))
        nodes.put_instance(tx, Instance("a", "i", "primary", "n", 1, "running"))
        managed_fields.put(tx, "a", "me", {"n": 1})
        assert tx.connection.exec_driver_sql("SELECT count(*) FROM resources").scalar_one() == 0
        tx.cache.clear()
        return LOOKUPS[name](tx)

    assert store.write(write)


def test_a_rejected_row_fails_only_its_own_request(store):
    requests = store.write_all([partial(add_event, message=text) for text in ("one", UNENCODABLE, "two")])
    assert [type(request.error) for request in requests] == [type(None), UnicodeEncodeError, type(None)]
    assert logged_events(store) == [(1, "one"), (2, "two")]


def test_deleting_a_resource_with_buffered_dependent_rows_needs_no_rerun(store):
    runs = []

    def create_and_delete(tx):
        runs.append(None)
        pool = resources.create(tx, POOL._replace(name="brief"), a_pool())
        tx.buffer.flush()
        job_usage.add_consumption(tx, pool.uid, Consumption(1.0, 1))
        RESOURCES.delete(tx, pool)

    store.write(create_and_delete)
    with store.read() as tx:
        assert (len(runs), job_usage.list_consumption(tx)) == (1, {})


OVERFLOW = prepared(select(func.abs(-(2**63))))


@pytest.mark.parametrize("fail", [partial(add_event, message=UNENCODABLE), lambda tx: tx.execute(OVERFLOW).all()])
def test_only_the_failed_attempt_in_a_hook_is_rolled_back_when_its_error_is_caught(store, fail):
    def run(tx):
        add_event(tx, "two")
        with suppress(Exception):
            tx.attempt(lambda tx: (events.add_new(tx, POOL, "u", Event("Noted", "undone")), fail(tx), changes.head(tx)))
        with suppress(StoreError):
            add_event(tx, "three")

    store.add_commit_hook(hook := Hook(run))
    store.write(partial(add_event, message="one"))
    assert (logged_events(store), len(hook.results)) == ([(1, "one"), (2, "two"), (3, "three")], 1)


def test_the_database_rejects_a_claim_that_a_stale_cache_would_allow(store):
    store.write(lambda tx: (ledger.set_capacity(tx, "n", "local", {"vcpu": (8, 8)}), ledger.reserve(tx, claim("a", 1))))
    with bypass_writer(store) as tx:
        tx.write(update(tables.node_scalars).values(capacity=1))
    with pytest.raises(InsufficientCapacity):
        store.write(lambda tx: ledger.reserve(tx, claim("b", 1)))
    with store.read() as tx:
        assert [allocation.id for allocation in ledger.list_allocations(tx)] == ["a"]


def test_many_rows_keep_their_order(store):
    store.write(lambda tx: [events.add_new(tx, POOL, "u", Event("Noted", str(number))) for number in range(1, 76)])
    assert logged_events(store) == [(number, str(number)) for number in range(1, 76)]


def test_placement_log_sequence_numbers_are_never_reused(store):
    first = store.write(lambda tx: placement_log.log_release(tx, "a"))
    store.write(lambda tx: (add_event(tx, "one"), placement_log.compact(tx)))
    assert store.write(lambda tx: placement_log.log_release(tx, "b")) == first + 1


def test_each_prepared_query_declares_every_table_that_it_reads():
    gc.unfreeze()  # get_objects omits frozen objects
    queries = [obj for obj in gc.get_objects() if type(obj) is Statement and not obj.table]
    gc.freeze()
    assert len(queries) > 50
    read = set()

    def authorize(action, table, *_):
        if action == sqlite3.SQLITE_READ and table in tables.metadata.tables:
            read.add(table)
        return sqlite3.SQLITE_OK

    with closing(Store.in_memory(FakeClock(), WATCHES)) as store:
        driver = store.writer._connection.driver
        for query in queries:
            compiled = query.element.compile(dialect=store.engine.dialect)
            read.clear()
            driver.set_authorizer(authorize)
            driver.execute(f"EXPLAIN {compiled}", [None] * len(compiled.positiontup))
            assert read == query.reads() - {"sqlite_sequence"}, str(compiled)


@pytest.mark.parametrize("losses", [1, 2])
@pytest.mark.needs("postgres")
def test_a_lost_connection_does_not_count_as_a_failed_reconcile(tmp_path, losses):
    """The first attempt defers its rows, and the second uses savepoints."""
    clock, remaining = SteppedEnvironment(), [None] * losses

    class Losing(OneEffect):
        def decide(self, resource, view, facts):
            if remaining:
                remaining.pop()
                store.writer._connection.driver.close()
            return super().decide(resource, view, facts)

    with (
        closing(postgres.open_store(postgres.emptied(), tmp_path, FakeClock(clock.time))) as store,
        capture_logs() as lines,
    ):
        fleet = Fleet(store)
        fleet.hydrate()
        ReconcileLoop(store, FleetDomain(fleet, clock), clock, {"pool": Losing()}, started_at=clock.time).start()
        store.write(lambda tx: resources.create(tx, POOL, a_pool()))
        clock.time += 10
        store.write(lambda _tx: None)
        with store.read() as tx:
            assert len(effects.list_all(tx)) == 1
    assert (remaining, [line for line in lines if line["log_level"] == "error"]) == ([], [])
