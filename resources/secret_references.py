"""Finds the references to secrets and their keys in a document of any kind."""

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


def whole_secrets(value: Any) -> Iterator[str]:
    """Yield the name in each `secretEnvFrom`, at any depth."""
    if isinstance(value, dict) and isinstance(value.get("secretEnvFrom"), str):
        yield value["secretEnvFrom"]
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from whole_secrets(item)


def describe_absence(secret: str, key: str | None) -> str:
    """Say what is missing: a key, or with None, the whole secret."""
    return f"{secret} has no keys" if key is None else f"{secret} has no key {key}"
