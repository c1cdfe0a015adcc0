"""Serializes a commit's notifications for the other servers."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from pydantic import TypeAdapter

from rmctl.store import notifications, queue
from rmctl.store.notifications import KeyDue, ResourceDeleted, ResourceWritten, RevisionAdded
from rmctl.store.resource_rows import AnyResource, resource_of, row_of, with_texts


def encode(batch: Sequence[object]) -> str:
    """Serialize notifications, deduplicating spec and status JSON. Returns "" if none is relevant to other servers."""
    texts: dict[str, int] = {}
    entries: list[tuple[str, Any]] = []
    revisions = [notification for notification in batch if isinstance(notification, RevisionAdded)]
    for notification in (*filter(_should_broadcast, batch), *sorted(revisions, key=attrgetter("revision"))[-1:]):
        match notification:
            case ResourceWritten(resource=resource, before=before):
                value: Any = [_row(resource, texts), None if before is None else _row(before, texts)]
            case ResourceDeleted(resource=resource, revision=revision):
                value = [_row(resource, texts), revision]
            case _:
                value = _adapter(type(notification).__name__).dump_python(notification)
        entries.append((type(notification).__name__, value))
    return json.dumps([list(texts), entries], separators=(",", ":")) if entries else ""


def decode(text: str) -> list[object]:
    texts, entries = json.loads(text)
    batch: list[object] = []
    for name, value in entries:
        if name == ResourceWritten.__name__:
            batch.append(ResourceWritten(_resource(value[0], texts), value[1] and _resource(value[1], texts)))
        elif name == ResourceDeleted.__name__:
            batch.append(ResourceDeleted(_resource(value[0], texts), value[1]))
        else:
            batch.append(_adapter(name).validate_python(value))
    return batch


def _should_broadcast(notification: object) -> bool:
    """Return True if other servers need this notification.

    A built-in kind's key is reconciled by the server that enqueued it. If that server dies, the others find the key by
    polling.
    """
    if isinstance(notification, KeyDue):
        return queue.lane_of(notification.ref) != queue.MAIN
    return type(notification).__module__ == notifications.__name__ and not isinstance(notification, RevisionAdded)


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
