"""Validates the names, keys and values of secrets, without quoting a value."""

from __future__ import annotations

import re

from rmctl.resources.names import label_problem
from rmctl.resources.validation import FieldError

KEY = re.compile(r"[A-Za-z0-9_][-A-Za-z0-9_.]{0,252}", re.ASCII)
MAX_VALUE_BYTES = 64 * 1024


def name_errors(name: str, key: str | None) -> list[FieldError]:
    errors = []
    problem = label_problem(name)
    if problem:
        errors.append(FieldError("name", problem))
    if key is not None and not KEY.fullmatch(key):
        errors.append(
            FieldError("key", 'must be at most 253 letters, digits, "_", "-" and ".", and not start with "-" or "."')
        )
    return errors


def value_problem(value: str) -> str | None:
    if not value:
        return "must not be empty"
    if "\0" in value:
        return "must not contain a null character"
    size = len(value.encode())
    return f"is {size} bytes; the limit is {MAX_VALUE_BYTES}" if size > MAX_VALUE_BYTES else None
