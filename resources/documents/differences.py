"""Field-level diffs between two documents, with list items matched by name."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

NAMES = ("jobName", "name")
"""The keys that identify a list item."""


class Difference(NamedTuple):
    """A changed field. `field` is a path such as `jobs[web].image`, and an absent value is None."""

    field: str
    old: Any
    new: Any


def differences(old: Any, new: Any, path: str = "") -> Iterator[Difference]:
    """Yield the differences under `path` in the old document's order, followed by any added fields."""
    if old == new:
        return
    pairs = _items(old, new) if isinstance(old, list) and isinstance(new, list) else None
    if isinstance(old, dict) and isinstance(new, dict):
        pairs = {f".{key}": (old.get(key), new.get(key)) for key in {**old, **new}}
    if not pairs or all(old_value == new_value for old_value, new_value in pairs.values()):
        yield Difference(path.removeprefix("."), old, new)
        return
    for step, (old_value, new_value) in pairs.items():
        yield from differences(old_value, new_value, f"{path}{step}")


def _items(old: list[Any], new: list[Any]) -> dict[str, tuple[Any, Any]] | None:
    """Pair up list items by name. Returns None if the items do not have unique names."""
    before, after = _named(old), _named(new)
    if before is None or after is None:
        return None
    return {f"[{name}]": (before.get(name), after.get(name)) for name in {**before, **after}}


def _named(values: list[Any]) -> dict[str, Any] | None:
    for key in NAMES:
        names = [value.get(key) for value in values if isinstance(value, dict)]
        if len(names) == len(values) and all(isinstance(name, str) for name in names) and len({*names}) == len(names):
            return dict(zip(map(str, names), values, strict=True))
    return None
