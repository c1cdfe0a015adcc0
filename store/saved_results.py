"""Stores the copies of runs' results as blobs that belong to no project, so that no spec can refer to them.

A copy's index and its data are one blob each. In place of a digest, they have the job's UID.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from sqlalchemy import bindparam, delete, func, select

from rmctl.resources.records.saved_results import SavedResults
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import blobs as table
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import blobs
from rmctl.store.specs.blobs import CHUNK_BYTES, IS_RESULT, RESULTS, Blob

_of_job = (table.c.digest == bindparam("u"), IS_RESULT)
_list = prepared(
    select(table.c.project, table.c.id, table.c.bytes).where(*_of_job, table.c.complete == 1).order_by(table.c.project)
)
_drop = prepared(delete(table).where(*_of_job), single_row=False)


class SavedCopy(NamedTuple):
    contents: SavedResults
    data: Blob


def find(tx: Tx, uid: str, node: str) -> SavedCopy | None:
    index, data = (blobs.find(tx, name, uid) for name in _names(node))
    return None if index is None or data is None else SavedCopy(_read_index(tx, index), data)


def list_of(tx: Tx, uid: str) -> list[SavedResults]:
    """Return the indexes of a job's copies, ordered by node."""
    rows = tx.execute(_list, {"u": uid}).all()
    return [_read_index(tx, Blob(row.id, row.bytes)) for row in rows if row.project.endswith("/index")]


def read(tx: Tx, blob: Blob, start: int, stop: int) -> bytes:
    """Return a range of a blob. It is cut short if the blob has been deleted."""
    first, data = start // CHUNK_BYTES, bytearray()
    for number in range(first, -(-min(stop, blob.bytes) // CHUNK_BYTES)):
        if (chunk := blobs.find_chunk(tx, blob, number)) is None:
            break
        data += chunk
    return bytes(data[start - first * CHUNK_BYTES : stop - first * CHUNK_BYTES])


def total_bytes(tx: Tx) -> int:
    return int(tx.execute(select(func.sum(table.c.bytes)).where(IS_RESULT)).scalar_one() or 0)


def begin(tx: Tx, uid: str, node: str, size: int) -> str:
    """Start the upload of a copy's data, and return its ID for `blobs.add_chunk`."""
    return blobs.begin_upload(tx, _names(node)[1], uid, size)


def finish(tx: Tx, uid: str, upload: str, index: SavedResults) -> None:
    """Replace the job's earlier copy from the same node."""
    index_name, data_name = _names(index.node)
    tx.write(delete(table).where(table.c.digest == uid, table.c.project.in_(_names(index.node)), table.c.id != upload))
    encoded = index.encode()
    index_upload = blobs.begin_upload(tx, index_name, uid, len(encoded))
    for number, chunk in split(encoded):
        blobs.add_chunk(tx, index_upload, number, chunk)
    blobs.finish_upload(tx, index_upload, index_name, uid)
    blobs.finish_upload(tx, upload, data_name, uid)


def split(data: bytes | bytearray) -> Iterator[tuple[int, bytes]]:
    return enumerate(bytes(data[start : start + CHUNK_BYTES]) for start in range(0, len(data), CHUNK_BYTES))


def drop(tx: Tx, uid: str) -> None:
    """Delete a job's copies. `blobs.collect_garbage` deletes their chunks."""
    tx.defer(_drop, {"u": uid})


def _names(node: str) -> tuple[str, str]:
    return f"{RESULTS}{node}/index", f"{RESULTS}{node}/data"


def _read_index(tx: Tx, blob: Blob) -> SavedResults:
    return SavedResults.decode(read(tx, blob, 0, blob.bytes))
