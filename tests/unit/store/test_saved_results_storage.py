"""The copies of runs' results in the blob tables."""

from __future__ import annotations

from rmctl.resources.records.saved_results import Omitted, SavedLog, SavedResults
from rmctl.store import saved_results
from rmctl.store.specs import blobs

DATA = bytes(range(251)) * 2500


def save(tx, uid, index, data):
    upload = saved_results.begin(tx, uid, index.node, len(data))
    for number, chunk in saved_results.split(data):
        blobs.add_chunk(tx, upload, number, chunk)
    saved_results.finish(tx, uid, upload, index)


def test_a_copy_replaces_that_of_the_same_job_and_node_and_is_dropped_with_its_job(store):
    first, other = SavedResults("a", problem="no response"), SavedResults("b")
    second = SavedResults("a", (SavedLog("i", 1, 1.5, 2.5, 0, 9, 0),), Omitted(1, 2, ("model",)))
    for uid, index, data in (("u", first, b""), ("u", other, b"x"), ("v", other, b"y"), ("u", second, DATA)):
        store.write(lambda tx, copy=(uid, index, data): save(tx, *copy))
    with store.read() as tx:
        assert saved_results.list_of(tx, "u") == [second, other]
        assert saved_results.read(tx, saved_results.find(tx, "u", "a").data, 262_000, 600_000) == DATA[262_000:600_000]

    store.write(lambda tx: saved_results.drop(tx, "u"))
    with store.read() as tx:
        assert [saved_results.list_of(tx, uid) for uid in "uv"] == [[], [other]]


def test_the_copy_of_a_job_that_no_longer_exists_is_garbage(store, clock):
    store.write(lambda tx: save(tx, "gone", SavedResults("a"), DATA))
    clock.time += 2 * blobs.RETENTION_SECONDS
    store.write(lambda tx: [delete(tx) for delete in list(blobs.collect_garbage(tx))])
    assert store.write(saved_results.total_bytes) == 0
