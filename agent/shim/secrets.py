"""Masks secrets in an output stream before it is written.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

from collections.abc import Iterable

MASK = b"***"


class SecretFilter:
    """Masks secrets, including those that span two chunks. `needles` must be sorted longest first."""

    def __init__(self, needles: Iterable[bytes]) -> None:
        self._needles = tuple(needles)
        self._rest = b""

    def mask(self, data: bytes) -> bytes:
        """Return the masked output so far, holding back a suffix that may be the start of a secret."""
        if not self._needles:
            return data
        data = self._replace(self._rest + data)
        held_back = max(partial_match_length(data, needle) for needle in self._needles)
        self._rest = data[len(data) - held_back :]
        return data[: len(data) - held_back]

    def flush(self) -> bytes:
        """Return the held-back suffix. Call this at the end of the stream."""
        rest, self._rest = self._rest, b""
        return rest

    def _replace(self, data: bytes) -> bytes:
        for needle in self._needles:
            data = data.replace(needle, MASK)
        return data


def partial_match_length(data: bytes, needle: bytes) -> int:
    """Return the length of the longest suffix of `data` that is a proper prefix of `needle`."""
    end = data[-(len(needle) - 1) :]
    at = end.find(needle[:1])
    while at >= 0:
        if needle.startswith(end[at:]):
            return len(end) - at
        at = end.find(needle[:1], at + 1)
    return 0
