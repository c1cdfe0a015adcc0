"""JSON for the values that the server makes itself and stores often."""

from __future__ import annotations

import orjson

from rmctl.resources.canonical_json import canonical


def json_text(value: object) -> str:
    """Like `canonical`, several times as fast. Raises ValueError for types that JSON does not have.

    It writes very small and very large numbers differently, and NaN as null. So it is neither for fingerprints, which
    outlive a version, nor for the values of users.
    """
    try:
        return orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()
    except TypeError:  # also for integers over 64 bits, and for keys that are not text
        return canonical(value)
