"""Finds out who has changed a field, so that two controllers name each other instead of fighting over it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from rmctl.api.http.write_rules.scaled_counts import entries_of, entry_name
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import generations, managed_fields
from rmctl.store.specs.generations import Generation

RECENT_SECONDS = 600.0


def list_edits(live: Any, wanted: Any, path: str = "spec") -> Iterator[tuple[str, Any]]:
    """Yield the path and live value of each field of `wanted` that differs. Added fields, such as a count, do not."""
    if isinstance(wanted, dict) and isinstance(live, dict):
        for key, value in wanted.items():
            yield from list_edits(live.get(key, {}), value, f"{path}.{key}")
    elif isinstance(wanted, list) and isinstance(live, list) and len(live) == len(wanted):
        for index, value in enumerate(wanted):
            yield from list_edits(live[index], value, f"{path}[{entry_name(value) or index}]")
    elif live != wanted:
        yield path, live


def find_editors(history: Sequence[Generation], live: AnyResource, wanted: Document) -> dict[str, str]:
    """Return who last changed each field that differs from `wanted`, by path. An unknown writer is empty."""
    editors = dict.fromkeys(dict(list_edits(live.document, wanted)), "")
    for newer, older in reversed(list(pairwise(history))):
        for path, value in list_edits(newer.document, wanted):
            if path in editors and (path, value) not in list_edits(older.document, wanted):
                editors[path] = newer.written_by
    return editors


def find_controller(tx: Tx, project: str, writer: str) -> AnyResource | None:
    """Return the custom resource that writes under this name, if it still exists."""
    kind, _, name = writer.partition("/")
    return resources.find(tx, Ref(kind, name, project)) if name and kind not in BUILT_IN else None


def describe_contest(tx: Tx, scaler: AnyResource, bundle: Bundle, entry: str, count: int) -> str | None:
    """Say which other controller wants another count than `scaler` does."""
    field = f"the count of {bundle.name}/{entry}"
    owner = None if bundle.owner is None else resources.by_uid(tx, bundle.owner)
    if owner is not None and owner.uid != scaler.uid:
        applied = managed_fields.parse_last_applied(managed_fields.texts(tx, bundle.uid), str(owner.ref))
        if (declared := entries_of(applied).get(entry, {}).get("count", count)) != count:
            return f"{owner.display_ref} sets {field} to {declared}, not {count}; remove the count from its manifest"
    for newer, older in pairwise(generations.of(tx, bundle.uid)):
        theirs = _count_in(newer, entry)
        if (newer.at or 0.0) > tx.now - RECENT_SECONDS and theirs not in (count, _count_in(older, entry)):
            rival = find_controller(tx, bundle.project, newer.written_by)
            if rival is not None and rival.uid not in (scaler.uid, bundle.owner):
                return f"{rival.display_ref} also sets {field}, to {theirs}; only one controller should scale it"
    return None


def _count_in(generation: Generation, entry: str) -> Any:
    return entries_of({"spec": generation.document}).get(entry, {}).get("count", 1)
