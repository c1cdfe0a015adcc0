"""Strategic merge patches, which merge the items of certain lists by key.

A list with no known key is replaced entirely, like an atomic list in Kubernetes.

Source: https://github.com/kubernetes/community/blob/master/contributors/devel/sig-api-machinery/strategic-merge-patch.md
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.merge import Path

MergeKeys = Mapping[Path, str]
"""Maps a list's path to the field that identifies its items."""
DIRECTIVE = "$patch"
ORDER = "$setElementOrder/"
DELETED_VALUES = "$deleteFromPrimitiveList/"
RETAINED = "$retainKeys"


class BadPatch(ValueError):
    """An invalid strategic merge patch. The message starts with the path of the offending field."""


def apply_strategic_patch(target: object, patch: object, keys: MergeKeys, path: Path = ()) -> Any:
    """Return the patched target. Raises BadPatch."""
    if isinstance(patch, list):
        _reject_directives(patch, path)
    if not isinstance(patch, dict):
        return patch
    directive = patch.get(DIRECTIVE, "merge")
    if directive == "delete":
        return {}
    if directive not in ("merge", "replace"):
        raise BadPatch(f"{_field(path)}{DIRECTIVE}: must be merge, replace or delete")
    merged: Document = dict(target) if isinstance(target, dict) and directive == "merge" else {}
    for name, value in _changed_fields(patch, path):
        inner = (*path, name)
        key = keys.get(inner)
        if value is None:
            merged.pop(name, None)
        elif key is not None and isinstance(value, list):
            items = _merge_items(merged.get(name), value, key, keys, inner)
            merged[name] = _reorder(items, patch.get(ORDER + name), key)
        else:
            merged[name] = apply_strategic_patch(merged.get(name), value, keys, inner)
    return _retain(merged, patch, path)


def _changed_fields(patch: Document, path: Path) -> Iterator[tuple[str, Any]]:
    """Yield a patch's fields, excluding directives. A list that is only reordered is yielded as an empty patch."""
    for name, value in patch.items():
        if name.startswith(DELETED_VALUES):
            raise BadPatch(f"{_field(path)}{name}: not supported, because lists of primitives are never merged")
        if name.startswith(ORDER):
            if name.removeprefix(ORDER) not in patch:
                yield name.removeprefix(ORDER), []
        elif name not in (DIRECTIVE, RETAINED):
            yield name, value


def _merge_items(current: object, patch: list[Any], key: str, keys: MergeKeys, path: Path) -> list[Any]:
    """Return the patched items of `current` in their original order, followed by any new items."""
    replaces = {DIRECTIVE: "replace"} in patch
    merged = {item[key]: item for item in current} if isinstance(current, list) and not replaces else {}
    for index, item in enumerate(patch):
        if item == {DIRECTIVE: "replace"}:
            continue
        item_path = (*path[:-1], f"{path[-1]}[{index}]")
        name = item.get(key) if isinstance(item, dict) else None
        if not isinstance(name, str):
            raise BadPatch(
                f"{_field(item_path)}{key}: required in a strategic merge patch, as it is the list's merge key"
            )
        if item.get(DIRECTIVE) == "delete":
            merged.pop(name, None)
        else:
            merged[name] = apply_strategic_patch(merged.get(name), item, keys, path)
    return list(merged.values())


def _reorder(items: list[Any], order: object, key: str) -> list[Any]:
    """Sort the items listed in `order` into that order. Other items keep their positions."""
    names = [item.get(key) for item in order if isinstance(item, dict)] if isinstance(order, list) else []
    named = sorted((item for item in items if item[key] in names), key=lambda item: names.index(item[key]))
    following = iter(named)
    return [next(following) if item[key] in names else item for item in items]


def _retain(merged: Document, patch: Document, path: Path) -> Document:
    if RETAINED not in patch:
        return merged
    names = patch[RETAINED]
    if not isinstance(names, list):
        raise BadPatch(f"{_field(path)}{RETAINED}: must be a list of field names")
    return {name: value for name, value in merged.items() if name in names}


def _reject_directives(items: list[Any], path: Path) -> None:
    for index, item in enumerate(items):
        if isinstance(item, dict) and DIRECTIVE in item:
            raise BadPatch(
                f"{'.'.join(path)}[{index}].{DIRECTIVE}: this list has no merge key and can only be replaced"
            )


def _field(path: Path) -> str:
    return "".join(f"{name}." for name in path)
