"""Parses the `--var` flags."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress

from rmctl.cli.errors import UsageError
from rmctl.cli.output.terminal import safe
from rmctl.resources.documents.variables import NAME, NAME_RULE, Value, Variables


def parse_flags(flags: Sequence[str] | None) -> Variables | None:
    """Parse the values of --var. Raises UsageError."""
    if not flags:
        return None
    variables = {}
    for flag in flags:
        name, equals, text = flag.partition("=")
        if not equals or not NAME.fullmatch(name):
            raise UsageError(f'--var: expected NAME=VALUE, where NAME has {NAME_RULE}, got "{safe(name)}"')
        variables[name] = _parse_value(text)
    return variables


def _parse_value(text: str) -> Value:
    """A number or a Boolean must read back as written, so that `1.10` remains a string."""
    with suppress(ValueError, RecursionError):
        value = json.loads(text)
        if isinstance(value, str):
            return value
        if isinstance(value, int | float) and json.dumps(value, allow_nan=False) == text:
            return value
    return text
