"""Presents resources that are in wire form, as lists, watches and the change log deliver them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import ValidationError

from rmctl.api.http.presenters.base import NO_TIERS, Presenter, Ready, Tiers
from rmctl.api.http.presenters.registry import present
from rmctl.api.http.presenters.report import Summary
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_age as short
from rmctl.resources.instants import instant
from rmctl.resources.registry import stored_kind
from rmctl.resources.resource import Resource, Spec, Status
from rmctl.resources.wire import from_wire

__all__ = ["NO_TIERS", "Tiers", "short"]

VERBS = frozenset(
    "is has runs waits starts stops ends keeps recovers takes moves must may cannot was does joins goes did".split()
)


def presenter_of(document: Document, now: float) -> Presenter[Any]:
    """A document that does not fit its kind's models still gets a row, so that it cannot fail a whole list."""
    kind = stored_kind(document["kind"])
    spec, status = document.get("spec") or {}, document.get("status") or {}
    try:
        typed = kind.spec.model_validate(spec), kind.status.model_validate(status)
    except ValidationError:
        common = {name: status[name] for name in ("observedGeneration", "conditions") if name in status}
        return Presenter(from_wire(document, Resource, Spec(), Status.model_validate(common)), now)
    return present(from_wire(document, kind.resource, *typed), now)


def summarize(document: Document, *, now: float = 0.0, tiers: Tiers = NO_TIERS) -> Summary:
    return presenter_of(document, now).summary(tiers)


def sentence(document: Document, *, now: float) -> str:
    return presenter_of(document, now).sentence()


def ready(document: Document) -> Ready:
    return presenter_of(document, 0.0).ready


def runs_stopped(document: Document) -> bool:
    """Whether this is a job that still runs after `rmctl stop`."""
    return (document.get("spec") or {}).get("active") is False and bool((document.get("status") or {}).get("node"))


def condition(document: Document, type_: str) -> Mapping[str, Any]:
    """Empty if the resource has no condition of that type."""
    conditions = (document.get("status") or {}).get("conditions") or ()
    return next((found for found in conditions if found.get("type") == type_), {})


def fixed_tiers(pools: Iterable[Document]) -> Tiers:
    """`pools` are in wire form."""
    found = {}
    for pool in pools:
        tiers = (pool.get("spec") or {}).get("tiers") or ()
        name = next((str(tier.get("name")) for tier in tiers if tier.get("scaleOut") == "fixed"), "")
        if name:
            found[str(pool["metadata"]["name"])] = name
    return found


def counted(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"


def moment(text: object) -> float | None:
    """Unix seconds of an instant in wire form, None if it is not one."""
    try:
        return instant(text)
    except ValueError:
        return None
