"""Substitutes `${var.NAME}` in a manifest's spec, from `--var` or from a Git sync's `variables`."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any

from rmctl.resources.documents.text import join_path
from rmctl.resources.quoting import quoted

Value = str | bool | int | float
Variables = Mapping[str, Value]
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,62}")
MAX_VALUE_LENGTH = 1024
NAME_RULE = "up to 63 letters, digits, - and _, starting with a letter or _"
REFERENCE = re.compile(r"\$\$\{|\$\{var\.([^${}]*)\}")
"""The escape `$${` is left for the node, which would otherwise take the result for a reference."""


class UnknownVariable(Exception):
    def __init__(self, field: str, name: str, known: Variables) -> None:
        super().__init__(f"{field}: unknown variable {quoted(name)}; defined: {', '.join(sorted(known)) or 'none'}")
        self.field = field


def check_variables(variables: Mapping[str, Any]) -> Variables:
    """Raises ValueError."""
    for name, value in variables.items():
        if not NAME.fullmatch(name):
            raise ValueError(f"expected a name of {NAME_RULE}, got {quoted(name)}")
        if not isinstance(value, str | int | float) or len(str(value)) > MAX_VALUE_LENGTH:
            allowed = f"a number, a Boolean or a string of at most {MAX_VALUE_LENGTH} characters"
            raise ValueError(f"{name}: expected {allowed}, got {quoted(value)}")
    return variables


def substitute(value: Any, variables: Variables, field: str = "spec") -> Any:
    """Return a copy. A string that is exactly one reference takes the variable's type. Raises UnknownVariable."""

    def look_up(name: str) -> Value:
        if name not in variables:
            raise UnknownVariable(field, name, variables)
        return variables[name]

    def as_text(reference: re.Match[str]) -> str:
        if reference[1] is None:
            return reference[0]
        variable = look_up(reference[1])
        return variable if isinstance(variable, str) else json.dumps(variable)

    match value:
        case dict():
            return {key: substitute(item, variables, join_path(field, key)) for key, item in value.items()}
        case list():
            return [substitute(item, variables, join_path(field, index)) for index, item in enumerate(value)]
        case str() if (whole := REFERENCE.fullmatch(value)) and whole[1] is not None:
            return look_up(whole[1])
        case str():
            return REFERENCE.sub(as_text, value)
        case _:
            return value
