"""Trigger targets: the resources to reconcile when a schedule or webhook fires."""

from __future__ import annotations

import re
from typing import Annotated, Any

from pydantic import AfterValidator, Field

from rmctl.resources.canonical_json import Document
from rmctl.resources.model import Frozen, Text
from rmctl.resources.names import KIND, KIND_RULE, Ref, stored_name

PLACEHOLDER = re.compile(r"\$\{([A-Za-z0-9_\-]+(?:\.[A-Za-z0-9_\-]+)*)\}")
INDEX = re.compile("[0-9]{1,6}")
SURROGATE = re.compile("[\ud800-\udfff]")


def _kind(name: str) -> str:
    if not KIND.fullmatch(name):
        raise ValueError(KIND_RULE)
    return name


class Wakes(Frozen):
    """A resource to reconcile."""

    kind: Annotated[Text, AfterValidator(_kind)]
    """The kind of the resource."""
    key: Annotated[Text, Field(min_length=1, max_length=512)]
    """The resource's name or key. In a webhook, `${field.field}` is replaced with that field of the JSON payload; the
    resource is skipped if the field is missing."""


def ref_of(kind: str, key: str, project: str) -> Ref:
    """Return a reference to the resource. Pass an empty project for cluster-wide kinds."""
    return Ref(kind, stored_name(kind, key), project)


def fill_placeholders(template: str, document: Document) -> str | None:
    """Substitute each `${field.field}` from the document. Returns None unless every field is a string or an integer.

    A numeric segment is a zero-based list index: `${pull_requests.0.number}`. A string that contains an unpaired
    surrogate is treated as missing.
    """
    missing = False

    def value(placeholder: re.Match[str]) -> str:
        nonlocal missing
        field_value: Any = document
        for segment in placeholder[1].split("."):
            field_value = _inner_value(field_value, segment)
        is_scalar = isinstance(field_value, str | int) and not isinstance(field_value, bool)
        if not is_scalar or SURROGATE.search(str(field_value)):
            missing = True
            return ""
        return str(field_value)

    text = PLACEHOLDER.sub(value, template)
    return None if missing else text


def _inner_value(value: Any, segment: str) -> Any:
    """Return an object's field or a list's item, or None if it does not exist."""
    if isinstance(value, list):
        return value[int(segment)] if INDEX.fullmatch(segment) and int(segment) < len(value) else None
    return value.get(segment) if isinstance(value, dict) else None
