"""Reads the specs that a lookup returns. One from the same request may be invalid, which its own write reports."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TypeVar

from pydantic import BaseModel, ValidationError

from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.bounded_validation import validate_bounded
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.merge import without_nulls
from rmctl.resources.validation import Invalid, parse, without_unknown_fields

M = TypeVar("M", bound=BaseModel)


def read_templates(project: str, names: Iterable[str], lookups: Lookups) -> dict[str, TemplateSpec]:
    """Return those that exist. Raises Invalid."""
    documents = {name: lookups.template(project, name) for name in names}
    return {
        name: _parse_as_stored(TemplateSpec, document, f'template "{name}": spec')
        for name, document in documents.items()
        if document is not None
    }


def find_field(spec: Document | None, field: str, model: type[M]) -> M | None:
    """Parse one field, with the model's defaults if it is absent. Return None if it is invalid."""
    value = (spec or {}).get(field) or {}
    if isinstance(value, dict):
        with suppress(Invalid):
            return _parse_as_stored(model, value, f"spec.{field}")
    return None


def find_nested(spec: Document | None, field: str, key: str) -> object:
    value = (spec or {}).get(field)
    return value.get(key) if isinstance(value, dict) else None


def list_items(spec: Document | None, field: str) -> list[Document]:
    """Return the objects in a list field. Their own fields may still have any type."""
    items = (spec or {}).get(field)
    return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []


def _parse_as_stored(model: type[M], document: Document, path: str) -> M:
    """A write drops nulls, and also unknown fields unless it is strict. Raises Invalid."""
    with suppress(ValidationError):
        return validate_bounded(model, document)
    known, _ = without_unknown_fields(model, without_nulls(document))
    return parse(model, known, path=path)
