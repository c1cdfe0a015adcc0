"""Canonical JSON, which gives each value a single encoding so that equality and fingerprints are well defined."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

Document = dict[str, Any]
"""A JSON object."""
MAX_DEPTH = 64
"""The maximum nesting depth of a document, which keeps recursive readers from overflowing the stack."""

_SCALARS = frozenset({str, int, float, bool, type(None)})
"""Checking for these first is several times faster than asking whether each is a Mapping."""
_ARRAYS = (list, tuple)
_CONTAINERS = (dict, list, tuple, Mapping)
_encoder = json.JSONEncoder(
    sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False, check_circular=False
)
"""Stored digests depend on its output. orjson would write `1e-7` for `1e-07`."""


def canonical(value: object) -> str:
    """Encode a value with keys sorted by code point and no whitespace.

    Raises ValueError for anything that JSON cannot represent: NaN, infinities, other types, or circular references.
    """
    try:
        return _encoder.encode(value)
    except (TypeError, RecursionError) as error:
        raise ValueError(str(error)) from error


def fingerprint(value: object) -> str:
    """Return the digest of the value's canonical JSON."""
    return digest_of(canonical(value))


def digest_of(text: str) -> str:
    """Return the hex SHA-256 digest."""
    return hashlib.sha256(text.encode()).hexdigest()


def size(value: object) -> int:
    """Return the size of the canonical JSON in UTF-8 bytes."""
    return len(canonical(value).encode())


def depth(value: object) -> int:
    """Return the maximum nesting depth of objects and arrays."""
    max_depth, level = 0, [value]
    while level := [item for item in level if type(item) not in _SCALARS and isinstance(item, _CONTAINERS)]:
        max_depth += 1
        level = [inner for item in level if item for inner in (item if isinstance(item, _ARRAYS) else item.values())]
    return max_depth


def first_difference(old: object, new: object, path: str = "") -> str:
    """Return the path of the first field that differs between two unequal JSON values, such as `command[1]`."""
    old_parts, new_parts = _parts(old), _parts(new)
    if type(old) is type(new) and (isinstance(old, dict) or len(old_parts) == len(new_parts)):
        for part in {**old_parts, **new_parts}:
            if (
                part not in old_parts
                or part not in new_parts
                or canonical(old_parts[part]) != canonical(new_parts[part])
            ):
                return first_difference(old_parts.get(part), new_parts.get(part), path + part)
    return path.removeprefix(".")


def _parts(value: object) -> dict[str, Any]:
    match value:
        case dict():
            return {f".{key}": inner for key, inner in value.items()}
        case list():
            return {f"[{index}]": inner for index, inner in enumerate(value)}
        case _:
            return {}


def without(document: Mapping[str, Any], *names: str) -> Document:
    """Return a shallow copy without the given keys."""
    return {key: value for key, value in document.items() if key not in names}
