"""Wakes: the resources to reconcile when a schedule or a webhook fires."""

from __future__ import annotations

import re
from typing import Annotated, Any

from pydantic import AfterValidator, Field

from rmctl.resources.canonical_json import Document
from rmctl.resources.model import Frozen, Text
from rmctl.resources.names import KIND, KIND_RULE, Ref, job_key, wire_of

HOLE = re.compile(r"\$\{([A-Za-z0-9_\-]+(?:\.[A-Za-z0-9_\-]+)*)\}")
INDEX = re.compile("[0-9]{1,6}")
HALF = re.compile("[\ud800-\udfff]")


def _kind(name: str) -> str:
    if not KIND.fullmatch(name):
        raise ValueError(KIND_RULE)
    return name


class Wakes(Frozen):
    """A resource to reconcile."""

    kind: Annotated[Text, AfterValidator(_kind)]
    """The kind of the resource."""
    key: Annotated[Text, Field(min_length=1, max_length=512)]
    """Its name or key. In a webhook, `${field.field}` is replaced with that field of the delivered JSON; the resource
    is skipped if the field is missing."""


def ref_of(kind: str, key: str, project: str) -> Ref:
    """The reference to a resource. For cluster-wide kinds the caller passes an empty project."""
    job = job_key(key) if kind == "job" else None
    return Ref(kind, job.wire if job else wire_of(key), project)


def filled(template: str, document: Document) -> str | None:
    """The template with `${field.field}` filled from a document; None if a field is missing or not text or an integer.

    A number takes an item of a list, from 0: `${pull_requests.0.number}`. Text with half of a surrogate
    pair does not count as text.
    """
    missing = False

    def value(hole: re.Match[str]) -> str:
        nonlocal missing
        found: Any = document
        for step in hole[1].split("."):
            found = _inner_value(found, step)
        plain = isinstance(found, str | int) and not isinstance(found, bool)
        if not plain or HALF.search(str(found)):
            missing = True
            return ""
        return str(found)

    text = HOLE.sub(value, template)
    return None if missing else text


def _inner_value(value: Any, step: str) -> Any:
    """A field of an object, or an item of a list by its index; None if there is none."""
    if isinstance(value, list):
        return value[int(step)] if INDEX.fullmatch(step) and int(step) < len(value) else None
    return value.get(step) if isinstance(value, dict) else None
