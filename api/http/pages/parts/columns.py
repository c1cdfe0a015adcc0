"""The columns of a kind of one's own: fields whose schema has a `column`, at most five."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from rmctl.api.http.pages.parts.entries import Named
from rmctl.resources.kind import Kind, Shape, Undefined
from rmctl.resources.names import Ref
from rmctl.resources.registry import BUILT_IN

MOST_COLUMNS = 5
KEY = "column"
"""In the schema of a field: `Field(json_schema_extra={"column": "Replicas"})`."""


def find_columns(shape: Callable[[Ref], Shape] | None, kind: Kind, project: str) -> tuple[Named, ...]:
    """Asks the file that defines the kind, which may take seconds at first."""
    if shape is None or kind.name in BUILT_IN:
        return ()
    try:
        parts = shape(Ref(kind.name, "", project)).parts
    except Undefined:
        return ()
    return tuple(column for part in ("spec", "status") for column in _named(part, parts.get(part)))[:MOST_COLUMNS]


def _named(part: str, schema: Any) -> Iterator[Named]:
    fields = schema.get("properties") if isinstance(schema, dict) else None
    for name, field in fields.items() if isinstance(fields, dict) else ():
        title = field.get(KEY) if isinstance(field, dict) else None
        if isinstance(title, str) and title:
            yield Named(title, (part, name))
