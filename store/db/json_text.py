"""Fast JSON encoding for server-generated values that are stored frequently."""

from __future__ import annotations

import orjson

from rmctl.resources.canonical_json import canonical


def json_text(value: object) -> str:
    """Encode like `canonical`, but several times faster. Raises ValueError for types that JSON cannot represent.

    Very small and very large numbers are formatted differently, and NaN becomes null. Do not use this for user-supplied
    values, or for fingerprints, which must be stable across releases.
    """
    try:
        return orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()
    except TypeError:  # also raised for integers over 64 bits and for non-string keys
        return canonical(value)
