"""A rehearsed apply stores the same data as a direct apply, with less work in the writer."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any

import pytest
from sqlalchemy import select

from rmctl.api.http.operations import batch
from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import writes
from rmctl.api.http.services import Caller
from rmctl.controllers.registry import WATCHES
from rmctl.resources.kinds.bundle import BundleStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store import changes, events, queue, referrers, resources
from rmctl.store.db import tables
from rmctl.store.db.read_ahead import ReadAhead
from rmctl.store.db.statements import Statement
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.errors import RehearsalOutdated
from rmctl.store.maintenance import memory_audit
from rmctl.store.rehearsal import MAX_REHEARSALS
from rmctl.store.specs import generations, managed_fields
from rmctl.store.store import Store
from tests.support.builders import POOL, a_bundle, a_job_entry
from tests.support.fake_environment import FakeClock
from tests.support.http_serving import a_document

pytestmark = pytest.mark.slow
FIRST = Ref("bundle", "b-0", "default")


class Apply:
    """An apply request that generates the same UIDs whether or not it is rehearsed."""

    def __init__(self, documents: list[dict[str, Any]], manager: str = "rmctl") -> None:
        self._submissions, self._options = batch.read_submissions(documents), WriteOptions(manager)
        self._rehearsal = batch.new_rehearsal()
        self._read_ahead: Callable[[], ReadAhead | None] = lambda: None

    def rehearse(self, store: Store) -> Apply:
        with store.read() as snapshot:
            draft = Draft(snapshot, str, lambda: None)
            self(draft)
        self._read_ahead = partial(ReadAhead, draft.read_set)
        return self

    def __call__(self, tx: Tx) -> list[writes.WriteResult]:
        numbers = count()
        tx.new_uuid = lambda: (
            f"{self._options.manager}-{len(self._submissions)}-{self._submissions[0].ref}-{next(numbers)}"
        )
        tx.read_ahead = tx.read_ahead or self._read_ahead()
        return batch.apply(tx, self._submissions, self._options, audited=Caller("me"), rehearsal=self._rehearsal)


def bundles(number: int, program: str = "a", label: str = "a") -> list[dict[str, Any]]:
    spec = a_bundle(a_job_entry("main", command=[program]))
    return [a_document(name=f"b-{at}", spec=spec, labels={"k": label}) for at in range(number)]


def template(program: str) -> dict[str, Any]:
    return a_document("template", "main", {"command": [program]})


def content(store: Store) -> dict[str, list[Any]]:
    with store.read() as tx:
        return {
            table.name: sorted(
                tx.execute(select(*(column for column in table.c if column.name != "wakes"))).all(), key=str
            )
            for table in tables.metadata.sorted_tables
            if table.name not in ("meta", "commits", "servers")
        }


@pytest.fixture
def plain():
    """A store whose applies are not rehearsed."""
    with closing(Store.in_memory(FakeClock(), WATCHES)) as other:
        yield other


def apply_to_both(store, plain, documents, meanwhile=lambda _tx: None):
    """Applies to both stores. Other writes consume revisions and event IDs between the rehearsal and the write."""
    rehearsed = Apply(documents).rehearse(store)
    for target in (store, plain):
        target.write(lambda tx: events.add(tx, POOL, "other", Event("Noted", str(changes.head(tx)))))
        target.write(meanwhile)
    assert store.write(rehearsed) == plain.write(Apply(documents))
    assert content(store) == content(plain)
    assert memory_audit.verify(store.writer) == ()


def test_a_replay_stores_the_same_as_an_ordinary_apply(store, plain, monkeypatch):
    monkeypatch.setattr(events.TITLES, "max_rows", 0)
    monkeypatch.setattr(events, "KEEP_NORMAL", 2)
    monkeypatch.setattr(events, "KEEP_AUDIT", 3)
    monkeypatch.setattr(generations, "RETAINED_GENERATIONS", 2)
    for program, label in ("aa", "aa", "ba", "bb", "bc", "cd", "dd"):
        apply_to_both(store, plain, [a_document("pool", "local"), *bundles(3, program, label), template(program)])


def write_status(tx: Tx) -> None:
    resources.replace_status(tx, resources.get(tx, FIRST), BundleStatus())


def add_owner(tx: Tx) -> None:
    managed_fields.put(tx, resources.get(tx, FIRST).uid, "other", {"labels": {"k": "a"}})


def add_event(tx: Tx) -> None:
    events.add(tx, FIRST, resources.get(tx, FIRST).uid, Event("SpecChanged", "generation 2"))


def compact_log(tx: Tx) -> None:
    write_status(tx)
    events.add(tx, POOL, "other", Event("Noted", "newest"))
    changes.compact(tx, 1)


def add_template_user(tx: Tx) -> None:
    Apply([a_document(name="user", spec=bundles(1)[0]["spec"])], "other")(tx)
    queue.remove(tx, Ref("bundle", "user", "default"))


@pytest.mark.parametrize(
    "meanwhile",
    [write_status, add_owner, add_event, compact_log, add_template_user, Apply(bundles(3, "b", "b")[2:], "other")],
)
def test_a_replay_respects_writes_since_its_rehearsal(store, plain, meanwhile):
    apply_to_both(store, plain, [a_document("pool", "local"), template("a"), *bundles(2)])
    apply_to_both(store, plain, [template("b"), *bundles(3, "b", "b")], meanwhile)


def test_a_replay_can_be_repeated_after_a_rollback(store, plain):
    def roll_back(request: Apply, tx: Tx) -> None:
        events.add(tx, POOL, "other", Event("Noted", "rolled back"))
        request(tx)
        raise InterruptedError

    apply_to_both(store, plain, [a_document("pool", "local"), *bundles(2)])
    rehearsed = Apply(bundles(3, "b")).rehearse(store)
    for target, request in ((store, rehearsed), (plain, Apply(bundles(3, "b")))):
        with pytest.raises(InterruptedError):
            target.write(partial(roll_back, request))
    assert store.write(rehearsed) == plain.write(Apply(bundles(3, "b")))
    assert content(store) == content(plain)
    assert memory_audit.verify(store.writer) == ()


def test_a_replay_is_rejected_if_its_pool_was_deleted_since_the_rehearsal(store):
    store.write(Apply([a_document("pool", "local")]))
    rehearsed = Apply(bundles(2)).rehearse(store)
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, POOL)))
    with pytest.raises(Problem, match='pool "local" not found'):
        store.write(rehearsed)


@pytest.mark.parametrize("before_rehearsal", [True, False])
def test_a_replay_is_rejected_if_the_first_node_service_has_taken_a_bundles_name(store, before_rehearsal):
    def add_service(tx: Tx) -> None:
        resources.create(tx, Ref("node-service", "b-1"), {"pools": "all", "job": {"command": ["a"]}})

    store.write(Apply([a_document("pool", "local"), *bundles(1)]))
    request = Apply(bundles(2)) if before_rehearsal else Apply(bundles(2)).rehearse(store)
    store.write(add_service)
    with pytest.raises(Problem, match="already in use by node-service/b-1"):
        store.write(request.rehearse(store) if before_rehearsal else request)


def test_a_rehearsal_does_not_look_up_node_services_if_there_are_none(store):
    store.write(Apply([a_document("pool", "local")]))
    with store.read() as snapshot:
        draft = Draft(snapshot, str, lambda: None)
        Apply(bundles(2))(draft)
    kinds = {lookup.parameters.get("k") for lookups in draft.read_set.lookups.values() for lookup in lookups}
    assert kinds & {"bundle", "node-service"} == {"bundle"}


def test_an_outdated_rehearsal_is_repeated_a_few_times(store, monkeypatch):
    monkeypatch.setattr("rmctl.store.rehearsal.MAX_OUTDATED", 0)
    store.write(Apply([a_document("pool", "local"), *bundles(1)]))
    request = Apply(bundles(1, "b"))
    for _ in range(MAX_REHEARSALS - 1):
        request.rehearse(store)
        store.write(add_event)
        with pytest.raises(RehearsalOutdated):
            store.write(request)
    request.rehearse(store)
    store.write(add_event)
    assert [written.outcome for written in store.write(request)] == ["configured"]


@pytest.mark.parametrize(("touched", "max_statements"), [(False, 30), (True, 45)])
def test_a_large_apply_takes_few_statements_in_the_writer(store, monkeypatch, touched, max_statements):
    """Every resource is at its event and generation limits, so each new row evicts an old row."""
    monkeypatch.setattr(events, "KEEP_NORMAL", 1)
    monkeypatch.setattr(events, "KEEP_AUDIT", 1)
    monkeypatch.setattr(generations, "RETAINED_GENERATIONS", 1)
    store.write(Apply([a_document("pool", "local"), *bundles(64)]))
    request = Apply(bundles(64, "b", "b")).rehearse(store)
    if touched:
        store.write(
            lambda tx: [
                resources.replace_status(tx, bundle, BundleStatus()) for bundle in resources.list_all(tx, "bundle")
            ]
        )
    store.write(lambda tx: tx.cache.clear())
    calls: list[str] = []
    for owner, name in ((Statement, "run"), (Statement, "run_each"), (Statement, "run_all"), (writes, "apply")):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, real=real, name=name, **k: calls.append(name) or real(*a, **k))
    assert {written.outcome for written in store.write(request)} == {"configured"}
    assert calls.count("apply") == (64 if touched else 0)
    assert len(calls) - calls.count("apply") <= max_statements


def test_a_replay_does_not_look_up_the_resources_that_it_creates(store, monkeypatch):
    store.write(Apply([a_document("pool", "local")]))
    request, real, batched = Apply(bundles(64)).rehearse(store), Statement.run_each, []
    monkeypatch.setattr(Statement, "run_each", lambda *a: batched.extend(a[-1]) or real(*a))
    assert {written.outcome for written in store.write(request)} == {"created"}
    assert [lookup for lookup in batched if lookup.get("k") == "bundle"] == []


def test_template_users_are_found_under_either_spelling_of_their_fields(store):
    node = Ref("node", "spare")

    def create(tx: Tx) -> None:
        resources.create(tx, FIRST, {"pool": "local", "jobs": [{"job_name": "main"}]})
        resources.create(tx, node, {"pool": "local", "spare": {"warm_for": ["main"]}})

    store.write(create)
    assert store.write(lambda tx: referrers.find(tx, Ref("template", "main", "default"))) == [FIRST, node]
