"""Blobs are stored in chunks, and deleted only when nothing can need them."""

from __future__ import annotations

from functools import partial

import pytest
from sqlalchemy import func, select

from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.store import effects, resources
from rmctl.store.db.tables import blob_chunks
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import blobs, generations
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_job_spec
from tests.support.fake_environment import FakeClock

A, B, C, D = (f"sha256:{digit * 64}" for digit in "abcd")
BUNDLE, JOB = Ref("bundle", "b", "default"), Ref("job", "b.primary.web", "default")


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blobs, "CHUNK_BYTES", 1)
    monkeypatch.setattr(blobs, "CHUNKS_PER_DELETE", 2)


def begin(tx: Tx, digest: str, data: bytes = b"\0\xff\n") -> str:
    upload = blobs.begin_upload(tx, "default", digest, len(data))
    assert all(blobs.add_chunk(tx, upload, number, bytes([byte])) for number, byte in enumerate(data))
    return upload


def upload(store: Store, *digests: str) -> None:
    assert store.write(lambda tx: all(blobs.finish_upload(tx, begin(tx, blob), "default", blob) for blob in digests))


def content(store: Store, digest: str, project: str = "default") -> bytes | None:
    with store.read() as tx:
        blob = blobs.find(tx, project, digest)
        return blob and b"".join(blobs.find_chunk(tx, blob, number) for number in range(blob.chunks))


def collect(store: Store, meanwhile=lambda _tx: None) -> tuple[list[str], int]:
    """Collect garbage, and return the remaining blobs and the number of chunks."""
    with store.read() as tx:
        writes = list(blobs.collect_garbage(tx))
    for write in (meanwhile, *writes):
        store.write(write)
    with store.read() as tx:
        chunks = tx.execute(select(func.count()).select_from(blob_chunks)).scalar_one()
    return [digest for digest in (A, B, C, D) if content(store, digest)], chunks


def bundle_with(digest: str) -> dict[str, object]:
    return a_bundle(a_job_entry(files={".": {"blob": digest}}))


def test_a_blob_is_visible_in_its_project_once_the_first_upload_finishes(store: Store) -> None:
    first, second = store.write(lambda tx: (begin(tx, A), begin(tx, A, b"other")))
    assert (content(store, A), store.write(blobs.total_bytes)) == (None, 8)
    assert (
        store.write(lambda tx: [blobs.finish_upload(tx, upload, "default", A) for upload in (first, second)])
        == [True] * 2
    )
    assert (content(store, A), content(store, A, "other"), store.write(blobs.total_bytes)) == (b"\0\xff\n", None, 3)
    assert collect(store) == ([A], 3)


def test_an_abandoned_upload_is_deleted_and_cannot_be_finished(store: Store, clock: FakeClock) -> None:
    abandoned = store.write(partial(begin, digest=A))
    store.write(lambda tx: resources.create(tx, BUNDLE, bundle_with(A)))
    assert collect(store) == ([], 3)
    clock.time += blobs.RETENTION_SECONDS + 1
    assert collect(store) == ([], 0)
    assert not store.write(lambda tx: blobs.add_chunk(tx, abandoned, 3, b"x"))
    assert not store.write(lambda tx: blobs.finish_upload(tx, abandoned, "default", A))


def test_specs_generations_and_open_effects_retain_their_blobs(store: Store, clock: FakeClock) -> None:
    def refer(tx: Tx) -> None:
        bundle = resources.create(tx, BUNDLE, bundle_with(A))
        generations.record(tx, bundle, "me")
        resources.replace(tx, bundle, document=bundle_with(B))
        request = {"spec": {"files": {".": {"blob": C}}}}
        job = resources.create(tx, JOB, a_job_spec())
        effects.record(tx, job, Effect("StartJob", "start/1/1", "agents", request, target="n1"))

    def needed(tx: Tx) -> list[bool]:
        queries = (("n1", "default", C), ("n2", "default", C), ("n1", "other", C), ("n1", "default", B))
        return [blobs.is_needed_on(tx, *query) for query in queries]

    upload(store, A, B, C, D)
    store.write(refer)
    assert (collect(store), store.write(needed)) == (([A, B, C, D], 12), [True, False, False, False])
    clock.time += blobs.RETENTION_SECONDS + 1
    assert collect(store) == ([A, B, C], 9)
    store.write(lambda tx: effects.abandon_all(tx, resources.get(tx, JOB).uid, "not needed"))
    assert (collect(store), store.write(needed)) == (([A, B], 6), [False] * 4)


def test_a_blob_that_is_requested_or_referenced_during_a_collection_is_retained(store: Store, clock: FakeClock) -> None:
    upload(store, A, B, C)
    clock.time += blobs.RETENTION_SECONDS + 1
    remaining = collect(store, lambda tx: (blobs.touch(tx, "default", A), resources.create(tx, BUNDLE, bundle_with(B))))
    assert remaining == ([A, B], 6)


def remaining_after_evicting(store: Store, size: int, project: str | None = None) -> tuple[bool, list[str]]:
    return store.write(lambda tx: blobs.evict(tx, size, project)), collect(store)[0]


def test_eviction_takes_the_oldest_unused_blobs_and_then_those_of_deleted_bundles(
    store: Store, clock: FakeClock
) -> None:
    gone = Ref("bundle", "gone", "default")
    for digest in (A, B, D, C):
        upload(store, digest)
        clock.time += 1
    store.write(lambda tx: generations.record(tx, resources.create(tx, BUNDLE, bundle_with(A)), "me"))
    store.write(lambda tx: resources.replace(tx, resources.get(tx, BUNDLE), document=a_bundle()))
    store.write(lambda tx: generations.record(tx, resources.create(tx, gone, bundle_with(B)), "me"))
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, gone)))
    clock.time += blobs.RESERVED_SECONDS
    assert remaining_after_evicting(store, 10) == (False, [A, B, C, D])
    assert remaining_after_evicting(store, 1, "other") == (False, [A, B, C, D])
    assert [remaining_after_evicting(store, 1) for _ in range(4)] == [
        (True, [A, B, C]),
        (True, [A, B]),
        (True, [A]),
        (False, [A]),
    ]


def test_a_new_blob_is_safe_from_eviction_until_its_spec_has_been_stored(store: Store, clock: FakeClock) -> None:
    upload(store, A, B, C)
    for digest in (A, B):
        document = bundle_with(digest) | {"deleteAfterSeconds": 60}
        store.write(
            lambda tx, document=document: resources.request_deletion(tx, resources.create(tx, BUNDLE, document))
        )
    clock.time += 1
    store.write(lambda tx: blobs.touch(tx, "default", B))
    assert [remaining_after_evicting(store, 1) for _ in range(2)] == [(True, [B, C]), (False, [B, C])]
