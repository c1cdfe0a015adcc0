"""Finds the parameters that would reach a job in another form than the manifest has, such as `3.10` as `3.1`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rmctl.resources.documents.text import Parsed, Position
from rmctl.resources.records.messages import abridged

MAX_NAMED_VALUES = 5
PARAMETER_FIELDS = {"parameters", "matrix", "list", "variables"}
PARENT_FIELDS = {"items", "spec", "job", "jobs", "tasks"}
KINDS = ("bundle", "template", "nodeservice", "gitsync", "list")


def find_changed_literals(parsed: Parsed) -> Iterator[tuple[Position, str]]:
    """Yield the position of the first changed value in each set of parameters, and a warning about all of them."""
    for value, position in _parameter_sets(parsed.value, parsed.position):
        if changes := list(_changes(value, position)):
            first = changes[0][0]
            listed = list(dict.fromkeys(f"{place.literal} as {text}" for place, text in changes))
            remedy = f'to pass a value as written, quote it: "{first.literal}"'
            yield first, f"{position.path}: the job receives {abridged(listed, MAX_NAMED_VALUES)}; {remedy}"


def _parameter_sets(value: Any, position: Position) -> Iterator[tuple[Any, Position]]:
    if isinstance(value, dict) and str(value.get("kind", "bundle")).lower().replace("-", "") not in KINDS:
        return
    for part, child in position.fields.items():
        if part in PARAMETER_FIELDS:
            yield value[part], child
        elif part in PARENT_FIELDS or isinstance(part, int):
            yield from _parameter_sets(value[part], child)


def _changes(value: Any, position: Position) -> Iterator[tuple[Position, str]]:
    if position.literal and not (type(value) is int and position.literal == str(value)):
        from rmctl.resources.kinds.job_fields.parameters import parameter_text  # importing pydantic is slow

        if (text := parameter_text(value)) != position.literal:
            yield position, text
    for part, child in position.fields.items():
        yield from _changes(value[part], child)
