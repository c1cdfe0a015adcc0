"""Ownership of fields by their managers: conflicts, changes by a write, and migration from client-side apply."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rmctl.resources import merge
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.wire import API_VERSION
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import managed_fields

CLIENT_SIDE, SERVER_SIDE = "kubectl-client-side-apply", "kubectl"
"""The field managers that kubectl uses for the two ways to apply."""
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
Owners = Mapping[str, Document]


class KeptField(NamedTuple):
    """A field that keeps the value `standing` of another manager, and does not get the value `asked`."""

    field: str
    asked: Any
    standing: Any
    manager: str


def owned_fields(resource: AnyResource) -> Document:
    """The parts of a resource that field managers can own."""
    return {
        "spec": resource.document,
        "labels": dict(resource.labels),
        "annotations": dict(resource.annotations),
    }


def manifest_path(path: merge.Path) -> str:
    """The path in a manifest, where labels and annotations are in metadata."""
    return ".".join(path if path[0] == "spec" else ("metadata", *path))


def sort_conflicts(
    conflicts: tuple[merge.FieldConflict, ...], last_applied: Mapping[str, Any], desired: Mapping[str, Any]
) -> tuple[tuple[merge.FieldConflict, ...], ...]:
    """(fields to leave alone, fields to take over, fields to refuse).

    The manager leaves a field alone if it applies the same value as the last time, and takes it over if it applies a
    new value. A field that it did not apply before is refused.
    """
    before, after = merge.leaves(last_applied), merge.leaves(desired)
    left, taken, refused = [], [], []
    for conflict in conflicts:
        if conflict.path not in before:
            refused.append(conflict)
        elif merge.same(before[conflict.path], after[conflict.path]):
            left.append(conflict)
        else:
            taken.append(conflict)
    return tuple(left), tuple(taken), tuple(refused)


def kept_fields(
    left: Iterable[merge.FieldConflict], desired: Mapping[str, Any], current: Mapping[str, Any]
) -> tuple[KeptField, ...]:
    return tuple(
        KeptField(
            manifest_path(conflict.path),
            _value_at(desired, conflict.path),
            _value_at(current, conflict.path),
            conflict.manager,
        )
        for conflict in left
    )


def _value_at(document: Mapping[str, Any], path: merge.Path) -> Any:
    """The current value, or None."""
    value: Any = document
    for key in path:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def after_apply(owners: Owners, manager: str, desired: Document, taken: Iterable[merge.Path] = ()) -> Owners:
    """The manager owns the fields that it applied; other managers lose the fields that it has `taken`."""
    paths = tuple(taken)
    others = {name: merge.without_paths(fields, paths) for name, fields in owners.items() if name != manager}
    return {**others, manager: merge.select_paths(desired, merge.leaves(desired))}


def store_update(tx: Tx, uid: str, manager: str, old: Document, new: Document, owners: Mapping[str, Document]) -> None:
    """The manager also owns the fields that it changed, which other managers lose."""
    changed = merge.changed(old, new)
    mine = merge.select_paths(new, merge.leaves(owners.get(manager, {})).keys() | changed)
    if mine != owners.get(manager, {}):
        managed_fields.put(tx, uid, manager, mine)
    _take_away(tx, uid, {name: fields for name, fields in owners.items() if name != manager}, tuple(changed))


def _take_away(tx: Tx, uid: str, others: Mapping[str, Document], paths: tuple[merge.Path, ...]) -> None:
    for name, fields in others.items():
        left = merge.without_paths(fields, paths)
        if left != fields:
            managed_fields.put(tx, uid, name, left)


def migrate_client_side_apply(live: AnyResource, owners: Owners, manager: str) -> Owners:
    """Give the fields of client-side apply to the server-side manager, when kubectl begins to apply on the server.

    These are the fields that the annotation names and that nobody has changed since.
    """
    applied = _last_applied(live.annotations.get(LAST_APPLIED)) if manager == SERVER_SIDE else {}
    if not applied or CLIENT_SIDE not in owners:
        return owners
    current = merge.leaves(owned_fields(live))
    mine = [
        path
        for path in merge.leaves(owners[CLIENT_SIDE])
        if path != ("annotations", LAST_APPLIED)
        and path in applied
        and path in current
        and merge.same(applied[path], current[path])
    ]
    held = merge.leaves(owners.get(manager, {})).keys() | set(mine)
    return {
        **owners,
        CLIENT_SIDE: merge.without_paths(owners[CLIENT_SIDE], mine),
        manager: merge.select_paths(owned_fields(live), held),
    }


def update_last_applied(live: AnyResource, manager: str, desired: Document, merged: Document) -> Document:
    """Update the annotation of client-side apply in the merged fields, so that kubectl can go back to that."""
    if manager != SERVER_SIDE or LAST_APPLIED not in live.annotations:
        return merged
    metadata: Document = {
        "annotations": {key: value for key, value in desired["annotations"].items() if key != LAST_APPLIED}
    }
    if desired["labels"]:
        metadata["labels"] = desired["labels"]
    metadata["name"] = live.name
    if live.ref.project:
        metadata["namespace"] = live.ref.project
    manifest = {"apiVersion": API_VERSION, "kind": live.ref.kind, "metadata": metadata, "spec": desired["spec"]}
    return {**merged, "annotations": {**merged["annotations"], LAST_APPLIED: canonical(manifest) + "\n"}}


def _last_applied(text: str | None) -> dict[merge.Path, Any]:
    """The fields in the annotation of client-side apply; empty if it cannot be read."""
    try:
        found = json.loads(text or "{}")
    except (ValueError, RecursionError):
        return {}
    metadata = found.get("metadata") if isinstance(found, dict) else None
    if not isinstance(metadata, dict):
        return {}
    parts = {"spec": found.get("spec"), **{part: metadata.get(part) for part in ("labels", "annotations")}}
    return merge.leaves(merge.without_nulls({key: value for key, value in parts.items() if isinstance(value, dict)}))
