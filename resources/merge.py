"""Document merging: JSON merge patches, and the three-way merge with field ownership that apply uses."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rmctl.resources.canonical_json import Document, canonical

Path = tuple[str, ...]
"""A sequence of keys from the document root. Lists are atomic, so paths never descend into them."""
_CONTAINERS = (dict, list)


class FieldConflict(NamedTuple):
    """A field that another manager has set to a different value."""

    path: Path
    manager: str


def apply_merge_patch(target: object, patch: object) -> Any:
    """Apply an RFC 7386 patch: objects merge by key, null deletes a key, and any other value replaces the target."""
    if not isinstance(patch, dict):
        return patch
    merged: Document = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = apply_merge_patch(merged.get(key), value)
    return merged


def leaves(document: Mapping[str, Any], prefix: Path = ()) -> dict[Path, Any]:
    """Return all non-object values and empty objects, by path."""
    values: dict[Path, Any] = {}
    for key, value in document.items():
        path = (*prefix, key)
        if isinstance(value, dict) and value:
            values.update(leaves(value, path))
        else:
            values[path] = value
    return values


def changed(old: Mapping[str, Any], new: Mapping[str, Any]) -> frozenset[Path]:
    """Return the paths of leaves that were added, changed or removed."""
    before, after = leaves(old), leaves(new)
    return frozenset(
        path
        for path in before.keys() | after.keys()
        if path not in before or path not in after or not same(before[path], after[path])
    )


def same(left: object, right: object) -> bool:
    """Return True if both values have the same canonical JSON."""
    return canonical(left) == canonical(right)


def without_nulls(value: Any) -> Any:
    """Recursively remove null object fields, which are equivalent to missing fields."""
    if isinstance(value, dict):
        return {key: without_nulls(inner) for key, inner in value.items() if inner is not None} if value else {}
    if isinstance(value, list):
        return [without_nulls(inner) if isinstance(inner, _CONTAINERS) else inner for inner in value]
    return value


def select_paths(document: Mapping[str, Any], paths: Iterable[Path]) -> Document:
    """Return the subset of a document at these leaf paths."""
    selected: Document = {}
    values = leaves(document)
    for path in sorted(paths):
        if path in values:
            _put(selected, path, values[path])
    return selected


def without_paths(document: Mapping[str, Any], paths: Iterable[Path]) -> Document:
    """Return the document without the leaves that overlap any of these paths."""
    removed = tuple(paths)
    if not removed:
        return dict(document)
    present = leaves(document)
    return select_paths(document, present.keys() - _overlapping(present, removed))


def three_way(
    live: Mapping[str, Any],
    last: Mapping[str, Any],
    desired: Mapping[str, Any],
    others: Mapping[str, Mapping[str, Any]] | None = None,
) -> Document:
    """Return the result of applying `desired` for a manager that previously applied `last`.

    Fields in `desired` are set. Fields that appear only in `last` are removed, unless another manager also owns them.
    All other fields are left unchanged.
    """
    wanted = leaves(desired)
    owned_by_others = {path for owned in (others or {}).values() for path in leaves(owned)}
    merged: Document = _copy(live)
    for path in leaves(last):
        if path not in wanted and path not in owned_by_others:
            _drop(merged, path, wanted)
    for path, value in wanted.items():
        _put(merged, path, value)
    return merged


def conflicts(
    live: Mapping[str, Any], desired: Mapping[str, Any], others: Mapping[str, Mapping[str, Any]]
) -> tuple[FieldConflict, ...]:
    """Return the fields in `desired` that another manager owns with a different value, sorted by path and manager."""
    wanted = leaves(desired) if others else {}
    return tuple(
        sorted(
            FieldConflict(path, manager)
            for manager, owned in others.items()
            for path in _overlapping(wanted, leaves(owned))
            if not _agrees(live, path, wanted[path])
        )
    )


def _overlapping(paths: Iterable[Path], others: Iterable[Path]) -> list[Path]:
    """Return the paths that are equal to, inside or around any of the others. This takes linear time."""
    whole = set(others)
    prefixes = {other[:length] for other in whole for length in range(len(other) + 1)}
    return [path for path in paths if path in prefixes or any(path[:length] in whole for length in range(len(path)))]


def _agrees(live: Mapping[str, Any], path: Path, value: object) -> bool:
    current: Any = live
    for key in path:
        if not isinstance(current, dict) or key not in current:
            return False
        current = current[key]
    return same(current, value) or (value == {} and isinstance(current, dict))


def _copy(value: Any) -> Any:
    return {key: _copy(inner) for key, inner in value.items()} if isinstance(value, dict | Mapping) else value


def _put(document: Document, path: Path, value: Any) -> None:
    """Set a leaf. An empty object does not overwrite an existing object."""
    for key in path[:-1]:
        inner = document.get(key)
        if not isinstance(inner, dict):
            inner = document[key] = {}
        document = inner
    if value == {} and isinstance(document.get(path[-1]), dict):
        return
    document[path[-1]] = _copy(value)


def _drop(document: Document, path: Path, wanted: Mapping[Path, Any]) -> None:
    """Remove a leaf, and prune any ancestors that become empty unless they are in `wanted`."""
    trail = [document]
    for key in path[:-1]:
        inner = trail[-1].get(key)
        if not isinstance(inner, dict):
            return
        trail.append(inner)
    if isinstance(trail[-1].get(path[-1]), dict) and trail[-1][path[-1]]:
        return
    trail[-1].pop(path[-1], None)
    for depth in range(len(path) - 1, 0, -1):
        if trail[depth] or path[:depth] in wanted:
            return
        trail[depth - 1].pop(path[depth - 1], None)
