"""Field ownership for server-side apply: conflicts, ownership transfer, and migration from client-side apply."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rmctl.resources import merge
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.resource import USER_ANNOTATION
from rmctl.resources.wire import API_VERSION
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import managed_fields

CLIENT_SIDE, SERVER_SIDE = "kubectl-client-side-apply", "kubectl"
"""kubectl's field manager names for client-side and server-side apply."""
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
Owners = Mapping[str, Document]


class RetainedField(NamedTuple):
    """A field that retains another manager's value (`standing`) instead of the requested value (`asked`)."""

    field: str
    asked: Any
    standing: Any
    manager: str


def owned_fields(resource: AnyResource) -> Document:
    """Return the parts of a resource that field managers can own."""
    return {
        "spec": resource.document,
        "labels": dict(resource.labels),
        "annotations": {key: value for key, value in resource.annotations.items() if key != USER_ANNOTATION},
    }


def manifest_path(path: merge.Path) -> str:
    """Return the path as written in a manifest, where labels and annotations are under `metadata`."""
    return ".".join(path if path[0] == "spec" else ("metadata", *path))


def partition_conflicts(
    conflicts: tuple[merge.FieldConflict, ...], last_applied: Mapping[str, Any], desired: Mapping[str, Any]
) -> tuple[tuple[merge.FieldConflict, ...], ...]:
    """Partition conflicts into (fields to skip, fields to take over, fields to reject).

    A field is skipped if the manager applies the same value as last time, and taken over if it applies a new value. A
    field that the manager has not applied before is rejected.
    """
    if not conflicts:
        return (), (), ()
    before, after = merge.leaves(last_applied), merge.leaves(desired)
    skipped, taken, rejected = [], [], []
    for conflict in conflicts:
        if conflict.path not in before:
            rejected.append(conflict)
        elif merge.same(before[conflict.path], after[conflict.path]):
            skipped.append(conflict)
        else:
            taken.append(conflict)
    return tuple(skipped), tuple(taken), tuple(rejected)


def retained_fields(
    skipped: Iterable[merge.FieldConflict], desired: Mapping[str, Any], current: Mapping[str, Any]
) -> tuple[RetainedField, ...]:
    return tuple(
        RetainedField(
            manifest_path(conflict.path),
            _value_at(desired, conflict.path),
            _value_at(current, conflict.path),
            conflict.manager,
        )
        for conflict in skipped
    )


def _value_at(document: Mapping[str, Any], path: merge.Path) -> Any:
    """Return the value at `path`, or None."""
    value: Any = document
    for key in path:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value


def after_apply(owners: Owners, manager: str, desired: Document, taken: Iterable[merge.Path] = ()) -> Owners:
    """Return the field owners after an apply.

    The applying manager owns every field in `desired`, and the other managers lose the paths in `taken`.
    """
    paths = tuple(taken)
    others = {name: merge.without_paths(fields, paths) for name, fields in owners.items() if name != manager}
    return {**others, manager: desired}


def store_update(tx: Tx, uid: str, manager: str, old: Document, new: Document, owners: Mapping[str, Document]) -> None:
    """Record an update, transferring the changed fields from their previous owners to `manager`."""
    changed = merge.changed(old, new)
    owned = merge.select_paths(new, merge.leaves(owners.get(manager, {})).keys() | changed)
    if owned != owners.get(manager, {}):
        managed_fields.put(tx, uid, manager, owned)
    _revoke_ownership(tx, uid, {name: fields for name, fields in owners.items() if name != manager}, tuple(changed))


def _revoke_ownership(tx: Tx, uid: str, others: Mapping[str, Document], paths: tuple[merge.Path, ...]) -> None:
    for name, fields in others.items():
        remaining = merge.without_paths(fields, paths)
        if remaining != fields:
            managed_fields.put(tx, uid, name, remaining)


def migrate_client_side_apply(live: AnyResource, owners: Owners, manager: str) -> Owners:
    """Transfer client-side apply's fields to the server-side manager when kubectl switches to server-side apply.

    Only fields that are in the last-applied annotation and have not changed since are transferred.
    """
    applied = _last_applied(live.annotations.get(LAST_APPLIED)) if manager == SERVER_SIDE else {}
    if not applied or CLIENT_SIDE not in owners:
        return owners
    current = merge.leaves(owned_fields(live))
    migrated = [
        path
        for path in merge.leaves(owners[CLIENT_SIDE])
        if path != ("annotations", LAST_APPLIED)
        and path in applied
        and path in current
        and merge.same(applied[path], current[path])
    ]
    owned = merge.leaves(owners.get(manager, {})).keys() | set(migrated)
    return {
        **owners,
        CLIENT_SIDE: merge.without_paths(owners[CLIENT_SIDE], migrated),
        manager: merge.select_paths(owned_fields(live), owned),
    }


def update_last_applied(live: AnyResource, manager: str, desired: Document, merged: Document) -> Document:
    """Update the last-applied annotation in the merged fields, so that kubectl can return to client-side apply."""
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
    """Return the fields in the last-applied annotation, or an empty dict if it cannot be parsed."""
    try:
        manifest = json.loads(text or "{}")
    except (ValueError, RecursionError):
        return {}
    metadata = manifest.get("metadata") if isinstance(manifest, dict) else None
    if not isinstance(metadata, dict):
        return {}
    parts = {"spec": manifest.get("spec"), **{part: metadata.get(part) for part in ("labels", "annotations")}}
    return merge.leaves(merge.without_nulls({key: value for key, value in parts.items() if isinstance(value, dict)}))
