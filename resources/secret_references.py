"""Finds the references to secret keys in a document of any kind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


def secret_references(value: Any) -> Iterator[dict[str, Any]]:
    """Yield each object that has the strings `secret` and `key`, at any depth."""
    if isinstance(value, dict) and isinstance(value.get("secret"), str) and isinstance(value.get("key"), str):
        yield value
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from secret_references(item)
