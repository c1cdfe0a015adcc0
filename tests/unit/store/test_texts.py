"""File contents are stored once, and deleted when no job or pending effect references them."""

from __future__ import annotations

from rmctl.resources.kinds.bundle import BundleStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.store import changes, effects, history, resources
from rmctl.store.specs import texts
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_job_spec
from tests.support.fake_environment import FakeClock

JOB = Ref("job", "b.primary.web", "default")


def known(store: Store) -> list[str]:
    with store.read() as tx:
        return [name for name in ("job", "effect", "none", "new") if texts.find(tx, name) is not None]


def sweep(store: Store) -> None:
    with store.read() as tx:
        unused = texts.unused(tx)
    store.write(lambda tx: texts.drop(tx, unused))


def test_content_is_retained_while_a_job_or_a_pending_effect_references_it(store: Store, clock: FakeClock) -> None:
    def write(tx) -> None:
        texts.put(tx, {"job": "1", "effect": "2", "none": "3"})
        job = resources.create(tx, JOB, a_job_spec(files={"a": {"digest": "job"}, "b": {"secret": "s", "key": "k"}}))
        request = {"spec": {"files": {"a": {"digest": "effect"}}}}
        effects.record(tx, job, Effect("StartJob", "start/1/1", "agents", request, target="n"))

    store.write(write)
    sweep(store)
    assert known(store) == ["job", "effect", "none"]

    clock.time += texts.RETENTION_SECONDS + 1
    store.write(lambda tx: texts.put(tx, {"new": "4"}))
    sweep(store)
    assert known(store) == ["job", "effect", "new"]

    store.write(lambda tx: effects.abandon_all(tx, resources.get(tx, JOB).uid, "not needed"))
    sweep(store)
    assert known(store) == ["job", "new"]


def test_content_stored_again_during_a_sweep_is_retained(store: Store, clock: FakeClock) -> None:
    store.write(lambda tx: texts.put(tx, {"none": "1"}))
    clock.time += texts.RETENTION_SECONDS + 1
    with store.read() as tx:
        unused = texts.unused(tx)
    store.write(lambda tx: texts.put(tx, {"none": "1"}))
    store.write(lambda tx: texts.drop(tx, unused))
    assert (list(unused), known(store)) == (["none"], ["none"])


def test_large_files_do_not_inflate_the_change_log(store: Store, clock: FakeClock) -> None:
    """Each status write appends the whole resource to the change log."""
    ref = Ref("bundle", "b", "default")
    document = a_bundle(a_job_entry(files={"a": "x" * 60_000}))

    def write(tx) -> None:
        bundle = resources.create(tx, ref, document)
        for number in range(20):
            bundle = resources.replace_status(tx, bundle, BundleStatus(replica_count=number + 1))

    store.write(write)
    with store.read() as tx:
        assert tx.connection.exec_driver_sql("SELECT sum(length(document)) FROM changes").scalar_one() < 60_000
        logged = changes.since(tx, 0, kind="bundle")
        before = history.resources_before(tx, logged[-1].revision, "bundle")
    assert [change.document["spec"] == document for change in logged] == [True] * 21
    assert before[ref]["spec"] == document

    clock.time += texts.RETENTION_SECONDS + 1
    sweep(store)
    with store.read() as tx:
        assert changes.since(tx, 0, kind="bundle")[0].document["spec"] == document
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, ref)))
    store.write(lambda tx: resources.create(tx, Ref("bundle", "c", "default"), a_bundle()))
    store.write(lambda tx: changes.compact(tx, 1))
    clock.time += texts.RETENTION_SECONDS + 1
    sweep(store)
    with store.read() as tx:
        assert tx.connection.exec_driver_sql("SELECT count(*) FROM texts").scalar_one() == 0
