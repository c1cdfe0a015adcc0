"""The notes of a commit as text, for the other servers."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any

from pydantic import TypeAdapter

from rmctl.store import notifications, queue
from rmctl.store.notifications import KeyDue, ResourceDeleted, ResourceWritten, RevisionAdded
from rmctl.store.resource_rows import AnyResource, resource_of, row_of, with_texts


def encode(notes: Sequence[object]) -> str:
    """Empty if no note concerns other servers. Versions of a resource share their texts."""
    texts: dict[str, int] = {}
    entries: list[tuple[str, Any]] = []
    revisions = [note for note in notes if isinstance(note, RevisionAdded)]
    for note in (*filter(_concerns_others, notes), *revisions[-1:]):
        match note:
            case ResourceWritten(resource=resource, before=before):
                value: Any = [_row(resource, texts), None if before is None else _row(before, texts)]
            case ResourceDeleted(resource=resource, revision=revision):
                value = [_row(resource, texts), revision]
            case _:
                value = _adapter(type(note).__name__).dump_python(note)
        entries.append((type(note).__name__, value))
    return json.dumps([list(texts), entries], separators=(",", ":")) if entries else ""


def decode(text: str) -> list[object]:
    texts, entries = json.loads(text)
    notes: list[object] = []
    for name, value in entries:
        if name == ResourceWritten.__name__:
            notes.append(ResourceWritten(_resource(value[0], texts), value[1] and _resource(value[1], texts)))
        elif name == ResourceDeleted.__name__:
            notes.append(ResourceDeleted(_resource(value[0], texts), value[1]))
        else:
            notes.append(_adapter(name).validate_python(value))
    return notes


def _concerns_others(note: object) -> bool:
    """The server that wakes a built-in key reconciles it; if it dies first, the others find the key when they poll."""
    if isinstance(note, KeyDue):
        return queue.lane_of(note.ref) != queue.MAIN
    return type(note).__module__ == notifications.__name__ and not isinstance(note, RevisionAdded)


@cache
def _adapter(name: str) -> TypeAdapter[Any]:
    return TypeAdapter(getattr(notifications, name))


def _row(resource: AnyResource, texts: dict[str, int]) -> dict[str, Any]:
    row = row_of(with_texts(resource))
    for column in ("spec", "status"):
        row[column] = texts.setdefault(row[column], len(texts))
    identity = {"uid": resource.uid, "owner": resource.owner, "created_at": resource.created_at}
    return row | resource.ref._asdict() | identity


def _resource(row: dict[str, Any], texts: Sequence[str]) -> AnyResource:
    return resource_of(SimpleNamespace(**row | {"spec": texts[row["spec"]], "status": texts[row["status"]]}))
