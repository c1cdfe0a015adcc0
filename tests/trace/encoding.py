"""Encodes a decision, a response or a command's result as one line of JSON that is the same in every process."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any

from pydantic import BaseModel

CLASS_KEY = "@class"
"""Changes such as `Block` and `Unblock` differ only in their class."""


def encode(subject: str, now: float | None, result: object) -> str:
    """`subject` is a resource, a request or a command line. Only a decision has a time."""
    return json.dumps({"subject": subject, "now": now, "result": result}, default=_to_json, sort_keys=True)


def _to_json(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", by_alias=True, exclude_none=True)
    if is_dataclass(value):
        compared = {field.name: getattr(value, field.name) for field in fields(value) if field.compare}
        return {CLASS_KEY: f"{type(value).__module__}.{type(value).__qualname__}", **compared}
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, set | frozenset):
        return sorted(value)
    if isinstance(value, Enum):
        return value.name
    raise TypeError(f"cannot record {value!r}: add {type(value).__name__} to tests/trace/encoding.py")
