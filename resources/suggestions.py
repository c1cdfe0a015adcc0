"""Suggests the name that a misspelled one probably means."""

from __future__ import annotations

import difflib
from collections.abc import Iterable

MAX_NAME_CHARACTERS = 253


def closest(name: str, known: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Return the most similar known name, or None. A longer name than any valid one is not compared."""
    if len(name) > MAX_NAME_CHARACTERS:
        return None
    return next(iter(difflib.get_close_matches(name, list(known), n=1, cutoff=cutoff)), None)


def did_you_mean(suggestion: str | None) -> str:
    """Return the suffix for an error message, which is empty without a suggestion."""
    return f" (did you mean {suggestion}?)" if suggestion else ""
