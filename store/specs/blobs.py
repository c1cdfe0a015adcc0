"""Storage for blobs: the archives that `files` refers to by digest, stored per project in chunks.

Each upload has its own row and chunks, and is marked as complete last. Concurrent and interrupted uploads of the same
digest therefore never affect a complete blob.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple

from sqlalchemy import ColumnElement, bindparam, delete, exists, func, insert, select, update

from rmctl.resources.records.blobs import BLOB_DIGEST
from rmctl.store import clock_jumps
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import blob_chunks as chunks
from rmctl.store.db.tables import blobs as table
from rmctl.store.db.tables import changes, deleted_resources, effects, generations, resources
from rmctl.store.db.transaction import Tx

CHUNK_BYTES = 256 * 1024
CHUNKS_PER_DELETE = 16
RETENTION_SECONDS = 3600.0
"""How long an unreferenced blob is retained after a client last uploaded it or asked for it."""
RESERVED_SECONDS = 600.0
"""How long after that it is safe from eviction, unless the client has stored the spec that it was meant for."""
RESULTS = "results/"
IS_RESULT = table.c.project.startswith(RESULTS)
"""Selects the blobs of `saved_results`, which have their own limit, and are deleted with their jobs."""
OPEN = effects.c.state.in_(["pending", "indeterminate"])
MARKER = '"blob":'
REFERENCE = re.compile(f'{MARKER} ?"({BLOB_DIGEST.pattern})"')


class Blob(NamedTuple):
    """A complete blob. `bytes` is its gzipped size."""

    id: str
    bytes: int

    @property
    def chunks(self) -> int:
        return -(-self.bytes // CHUNK_BYTES)


_find = prepared(
    select(table.c.id, table.c.bytes).where(
        table.c.project == bindparam("p"), table.c.digest == bindparam("d"), table.c.complete == 1
    )
)
_insert_chunk = prepared(insert(chunks))
_chunk = prepared(select(chunks.c.data).where(chunks.c.blob == bindparam("b"), chunks.c.number == bindparam("n")))
_set = prepared(update(table).where(table.c.id == bindparam("b_id")))


def find(tx: Tx, project: str, digest: str) -> Blob | None:
    row = tx.execute(_find, {"p": project, "d": digest}).first()
    return None if row is None else Blob(row.id, row.bytes)


def touch(tx: Tx, project: str, digest: str) -> bool:
    """Restart a blob's retention period. Returns False if the project has no such blob."""
    blob = find(tx, project, digest)
    return blob is not None and _update(tx, blob.id)


def total_bytes(tx: Tx, project: str | None = None) -> int:
    """Return the gzipped size of a project's blobs, or of all, including the announced size of unfinished uploads."""
    return int(tx.execute(select(func.sum(table.c.bytes)).where(_in_project(project))).scalar_one() or 0)


def _in_project(project: str | None) -> ColumnElement[bool]:
    return ~IS_RESULT if project is None else table.c.project == project


def evict(tx: Tx, size: int, project: str | None = None) -> bool:
    """Free `size` bytes by deleting unused blobs, oldest first. If they are too small, delete none and return False.

    The blobs of deleted resources, which `undo` could still restore, go last. `collect_garbage` deletes the chunks.
    """
    is_deleted = generations.c.uid.in_(select(deleted_resources.c.uid))
    used = _used(tx, ~is_deleted)
    restorable = _references(tx, generations.c.spec, is_deleted)
    rows = tx.execute(select(table).where(table.c.complete == 1, _in_project(project))).all()
    unused = [row for row in rows if row.digest not in used]
    stored_at = _recently_stored(tx) if unused else {}
    evicted = []
    for row in sorted(unused, key=lambda row: (row.digest in restorable, row.at, row.id)):
        if size > 0 and row.at <= stored_at.get((row.project, row.digest), tx.now - RESERVED_SECONDS):
            evicted.append(row.id)
            size -= row.bytes
    for blob_id in evicted if size <= 0 else ():
        tx.write(delete(table).where(table.c.id == blob_id))
    return size <= 0


def _recently_stored(tx: Tx) -> dict[tuple[str, str], float]:
    """Return when each (project, digest) was last part of a written resource, within RESERVED_SECONDS."""
    query = select(changes.c.project, changes.c.at, changes.c.document).where(
        changes.c.at >= tx.now - RESERVED_SECONDS,
        changes.c.document.contains(MARKER),
    )
    rows = tx.execute(query.order_by(changes.c.revision))
    return {(row.project, digest): row.at for row in rows for digest in REFERENCE.findall(row.document)}


def begin_upload(tx: Tx, project: str, digest: str, size: int) -> str:
    """Reserve `size` bytes for an upload, and return its ID."""
    upload: str = tx.new_uuid()
    tx.write(insert(table).values(id=upload, project=project, digest=digest, bytes=size, complete=0, at=tx.now))
    return upload


def add_chunk(tx: Tx, upload: str, number: int, data: bytes) -> bool:
    """Store a chunk, numbered from 0. Returns False if the upload has expired."""
    if not _update(tx, upload):
        return False
    tx.write(_insert_chunk, {"blob": upload, "number": number, "data": data})
    return True


def finish_upload(tx: Tx, upload: str, project: str, digest: str) -> bool:
    """Complete an upload, or discard it if another one has finished first. Returns False if it has expired."""
    if touch(tx, project, digest):
        discard_upload(tx, upload)
        return True
    return _update(tx, upload, complete=1)


def discard_upload(tx: Tx, upload: str) -> None:
    """Release an unfinished upload's reservation. `collect_garbage` deletes its chunks."""
    tx.write(delete(table).where(table.c.id == upload, table.c.complete == 0))


def _update(tx: Tx, blob_id: str, **values: int) -> bool:
    return bool(tx.write(_set, {"b_id": blob_id, "at": tx.now, **values}).rowcount)


def find_chunk(tx: Tx, blob: Blob, number: int) -> bytes | None:
    """Return a chunk, or None if the blob has been deleted in the meantime."""
    data = tx.execute(_chunk, {"b": blob.id, "n": number}).scalar_one_or_none()
    return None if data is None else bytes(data)


def is_needed_on(tx: Tx, node: str, project: str, digest: str) -> bool:
    """Return True if one of the project's jobs is waiting for the node to execute a command that uses the blob."""
    return digest in _references(
        tx, effects.c.request, OPEN, effects.c.target == node, effects.c.owner_project == project
    )


def collect_garbage(tx: Tx) -> Iterator[Callable[[Tx], None]]:
    """Yield the writes that delete abandoned uploads and unused blobs, and then their chunks, a few at a time."""
    expired = _list_expired(tx)
    if expired:
        yield partial(_delete_expired, ids=expired)
    stored = set(tx.execute(select(table.c.id)).scalars()).difference(expired)
    for blob_id, last in tx.execute(select(chunks.c.blob, func.max(chunks.c.number)).group_by(chunks.c.blob)).all():
        if blob_id not in stored:
            for first in range(0, last + 1, CHUNKS_PER_DELETE):
                yield partial(_delete_chunks, blob_id=blob_id, below=first + CHUNKS_PER_DELETE)


def _list_expired(tx: Tx) -> list[str]:
    """Return the IDs of old unfinished uploads, and of old blobs that nothing refers to.

    A reference from any project counts, because generations do not record their project.
    """
    cutoff = clock_jumps.expiry_cutoff(tx, RETENTION_SECONDS)
    is_retained_result = IS_RESULT & (table.c.complete == 1) & exists().where(resources.c.uid == table.c.digest)
    old = tx.execute(select(table).where(table.c.at < cutoff, ~is_retained_result).order_by(table.c.id)).all()
    if not old:
        return []
    used = _used(tx)
    return [row.id for row in old if not (row.complete and row.digest in used)]


def _used(tx: Tx, *of_generations: ColumnElement[bool]) -> set[str]:
    """Return the digests in specs, in open effects, and in the generations that meet the conditions."""
    used = _references(tx, resources.c.spec) | _references(tx, generations.c.spec, *of_generations)
    return used | _references(tx, effects.c.request, OPEN)


def _references(tx: Tx, column: ColumnElement[str], *conditions: ColumnElement[bool]) -> set[str]:
    documents = tx.execute(select(column).where(*conditions, column.contains(MARKER))).scalars()
    return {digest for document in documents for digest in REFERENCE.findall(document)}


def _delete_expired(tx: Tx, ids: Collection[str]) -> None:
    """Check again, because a spec that refers to one of the blobs may have been written since the snapshot."""
    for blob_id in set(ids).intersection(_list_expired(tx)):
        tx.write(delete(table).where(table.c.id == blob_id))


def _delete_chunks(tx: Tx, blob_id: str, below: int) -> None:
    is_deleted = ~exists().where(table.c.id == blob_id)
    tx.write(delete(chunks).where(chunks.c.blob == blob_id, chunks.c.number < below, is_deleted))
