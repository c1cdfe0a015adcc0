"""Parses stored specs and statuses with models that may have changed since they were written."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from copy import deepcopy
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError, create_model

from rmctl.controllers.definitions.sdk.models import Definition
from rmctl.resources.canonical_json import Document
from rmctl.resources.validation import Invalid, parse

M = TypeVar("M", bound=BaseModel)


def spec_of(definition: Definition, stored: Document, *, deleting: bool) -> Any:
    """Parse a stored spec, dropping unknown fields. Raises Invalid if a field is invalid.

    If the resource is being deleted, invalid fields are also dropped so that the deletion can proceed.
    """
    known = _drop_unknown(definition.spec, stored)
    try:
        return parse(definition.spec, known)
    except Invalid:
        if not deleting:
            raise
        return _parse_leniently(definition.spec, known)


def status_of(definition: Definition, stored: Document, spec: Any, *, deleting: bool) -> Any:
    """Parse a stored status, dropping invalid fields and falling back to the initial status."""
    model = definition.status
    if model is None:
        return stored
    try:
        return model.model_validate(stored)
    except ValidationError as error:
        invalid_fields = {
            detail["loc"][0] for detail in error.errors() if detail["loc"] and detail["type"] != "missing"
        }
    try:
        return model.model_validate({key: value for key, value in stored.items() if key not in invalid_fields})
    except ValidationError:
        pass
    try:
        return model.model_validate(definition.first_status(spec))
    except Exception:
        if not deleting:
            raise
        return _parse_leniently(model, stored)


def _drop_unknown(model: type[BaseModel], stored: Document) -> Document:
    """Return the document without the fields that the model does not define, at any depth."""
    try:
        model.model_validate(stored)
    except ValidationError as error:
        paths = [detail["loc"] for detail in error.errors() if detail["type"] == "extra_forbidden"]
    else:
        return stored
    known = deepcopy(stored)
    for path in paths:
        _drop(known, path)
    return known


def _drop(value: Any, path: Iterable[int | str]) -> None:
    """Remove the field at a path. Does nothing if the path crosses a union of models, where it is ambiguous."""
    *parents, last = path
    for part in parents:
        try:
            value = value[part]
        except (LookupError, TypeError):
            return
    if isinstance(value, dict):
        value.pop(last, None)


def _parse_leniently(model: type[M], stored: Document) -> M:
    """Build a model from the valid fields only. Invalid fields get their default, or are left unset."""
    valid: Document = {}
    for name, field in model.model_fields.items():
        single_field: dict[str, Any] = {name: (field.annotation, field)}
        field_model = create_model(model.__name__, __config__=model.model_config, **single_field)
        values = {key: stored[key] for key in (field.alias, name) if key in stored}
        with suppress(ValidationError):
            valid[field.alias or name] = getattr(field_model.model_validate(values), name)
    return model.model_construct(**valid)
