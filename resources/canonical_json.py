"""Canonical JSON: one text for one value, so that equality and fingerprints are well defined."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from json import encoder
from typing import Any

Document = dict[str, Any]
"""A JSON object."""
MAX_DEPTH = 64
"""The deepest nesting of accepted documents, so that recursive readers are safe."""

_encoder = json.JSONEncoder(
    sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False, check_circular=False
)


def _chunks() -> Callable[[object, int], Sequence[str]]:
    """What the encoder calls for each value. It would make the C part of it anew each time."""
    make: Any = getattr(encoder, "c_make_encoder", None)
    if make is None:
        return lambda value, _level: (_encoder.encode(value),)
    made: Callable[[object, int], Sequence[str]] = make(
        None, _encoder.default, encoder.encode_basestring, None, ":", ",", True, False, False
    )
    return made


_encode = _chunks()


def canonical(value: object) -> str:
    """Keys sorted by code point, no blanks.

    Raises ValueError for values that JSON does not have (NaN, infinities, other types, a value inside itself).
    """
    try:
        return "".join(_encode(value, 0))
    except (TypeError, RecursionError) as error:
        raise ValueError(str(error)) from error


def fingerprint(value: object) -> str:
    """The digest of the canonical JSON."""
    return digest_of(canonical(value))


def digest_of(text: str) -> str:
    """SHA-256, in hex."""
    return hashlib.sha256(text.encode()).hexdigest()


def size(value: object) -> int:
    """UTF-8 bytes of the canonical JSON."""
    return len(canonical(value).encode())


def depth(value: object) -> int:
    """How deeply objects and arrays are nested."""
    found, level = 0, [value]
    while level := [one for one in level if isinstance(one, Mapping | list | tuple)]:
        found += 1
        level = [inner for one in level for inner in (one.values() if isinstance(one, Mapping) else one)]
    return found


def first_difference(old: object, new: object, path: str = "") -> str:
    """The path of the first field in which two different JSON values differ, such as `command[1]`."""
    was, now = _parts(old), _parts(new)
    if type(old) is type(new) and (isinstance(old, dict) or len(was) == len(now)):
        for part in {**was, **now}:
            if part not in was or part not in now or canonical(was[part]) != canonical(now[part]):
                return first_difference(was.get(part), now.get(part), path + part)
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
    """A shallow copy without some keys."""
    return {key: value for key, value in document.items() if key not in names}
