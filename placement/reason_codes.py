"""Stable codes for rejection reasons, which are otherwise counted and compared as text."""

from __future__ import annotations

from functools import lru_cache

PLUGIN = "plugin"


class _CodedReason(str):  # noqa: SLOT000 - a subclass of str cannot have slots
    code: str


@lru_cache(4096)
def coded(text: str, code: str) -> str:
    """Return a string that equals `text` and carries a code: the name of a built-in filter, or PLUGIN."""
    reason = _CodedReason(text)
    reason.code = code
    return reason


def code_of(reason: str) -> str:
    """Return the code of a key of `Plan.refused`."""
    return reason.code if isinstance(reason, _CodedReason) else ""
