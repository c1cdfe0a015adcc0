"""Spare pool: how many idle machines a pool keeps ready, and for which templates."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, Any, ClassVar

from pydantic import Field, JsonValue

from rmctl.resources.canonical_json import Document
from rmctl.resources.model import Bool, BrokenRule, Count, Frozen, Instant, Int, Text
from rmctl.resources.resource import Resource, Spec, Status

SPARES_FINALIZER = "rmctl/spares"
"""Kept on a spare pool while its spares may exist."""
MOST_SPARES = 1000
TAG = ("warmFor", "reservedFor", "exclusive")
"""The fields that the nodes of a spare pool repeat in their own spec."""


class SpareShape(Frozen):
    """The instances to launch as spares."""

    instance_type: Annotated[Text, Field(min_length=1)]
    """One of the `candidateInstanceTypes` of the pool's first elastic tier."""
    region: Annotated[Text, Field(min_length=1)]
    """The region to launch in. It must match the tier's region if the tier has one."""


class SparePoolSpec(Spec):
    """A number of idle, booted nodes that a pool keeps ready for new and recovering jobs."""

    renamed_fields: ClassVar[Mapping[str, str]] = {"spec": "shape"}
    pool: Annotated[Text, Field(min_length=1)]
    """The pool that the spares belong to. Must equal `metadata.name`, so a pool has at most one spare-pool."""
    target_count: Annotated[Int, Field(ge=0, le=MOST_SPARES)]
    """The number of spares to maintain. A spare that receives a job is replaced."""
    shape: SpareShape
    """The instances to launch as spares. A change affects only new spares."""
    warm_for: tuple[Text, ...] = ()
    """The templates whose images the spares pull in advance."""
    reserved_for: tuple[Text, ...] = ()
    """The templates whose jobs get first choice of the spares."""
    exclusive: Bool = False
    """Keep out the jobs of all other templates, unless their bundle sets `overrideReservation`. Requires
    `reservedFor`."""

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:
        return broken_tag_rules(document)


def broken_tag_rules(document: Mapping[str, Any]) -> Iterable[BrokenRule]:
    """The rules for the fields in TAG, which are the same in a spare pool and in the `spare` of a node."""
    if document.get("exclusive") is True and not document.get("reservedFor"):
        words = "needs reservedFor: without a template, no job could use the spares"
        yield BrokenRule("exclusive", words, "exclusiveWithoutReservedFor")
    for field in ("warmFor", "reservedFor"):
        names = document.get(field)
        listed = [name for name in names if isinstance(name, str)] if isinstance(names, list | tuple) else []
        for name in dict.fromkeys(name for name in listed if listed.count(name) > 1):
            yield BrokenRule(field, f'"{name}" is named twice')


class SpareNode(Frozen):
    """One hot spare."""

    name: str
    """The name of the node."""
    ready: bool = False
    """Whether its agent has connected."""
    warmth: float = 0
    """The fraction of the images of `warmFor` that it has pulled."""
    last_activity: Instant | None = None
    """When it became idle, or else when it was created."""


class SpareChange(Frozen):
    """A changed field of the spec."""

    field: str
    """The name of the field."""
    before: JsonValue = None
    """Its previous value."""
    after: JsonValue = None
    """Its new value."""


class SparePoolStatus(Status):
    """The observed state of a spare pool."""

    target: int = 0
    """The `targetCount` at the last reconcile."""
    effective: int = 0
    """The number of spares that can receive a job, including those that are still launching."""
    prospective: int = 0
    """The number of spares that are still launching."""
    warm: int = 0
    """The number of spares that have pulled every image of `warmFor`."""
    consumed_last_hour: int = 0
    """The number of spares that received a job within the last hour."""
    nodes: tuple[SpareNode, ...] = ()
    """The current spares."""
    next_attempt_at: Instant | None = None
    """When the next launch is attempted after a failed one."""
    problem: str = ""
    """Why the last launch failed."""
    last_diff: tuple[SpareChange, ...] = ()
    """The fields that the last change of the spec affected."""
    consumed_at: tuple[Instant, ...] = ()
    """When spares received a job, within the last hour."""
    replaced_at: tuple[Instant, ...] = ()
    """When spares were terminated less than an hour after their launch, within the last hour."""
    suggested_target: int | None = None
    """A `targetCount` with which none of the spares in `replacedAt` would have been terminated."""
    ordered: Count = 0
    """The total number of launches, from which the names of new nodes are derived."""
    applied: dict[str, JsonValue] = Field(default_factory=dict)
    """The spec that was last applied to the spares."""

    @property
    def ready(self) -> int:
        """The spares whose agents have connected."""
        return self.effective - self.prospective


class SparePool(Resource[SparePoolSpec, SparePoolStatus]):
    """A spare pool as it was read."""


def fields_of(spec: SparePoolSpec) -> Document:
    """The fields of a spec, with defaults."""
    return spec.model_dump(mode="json", by_alias=True)


def changes(before: Document, after: Document) -> tuple[SpareChange, ...]:
    """The fields that differ, in the order of the spec. Both documents have all fields."""
    return tuple(
        SpareChange(field=name, before=before.get(name), after=value)
        for name, value in after.items()
        if before.get(name) != value
    )


def warmth(held: Collection[str], wanted: Collection[str]) -> float:
    """The share of the wanted images that a node holds, from 0 to 1."""
    return round(len(set(held) & set(wanted)) / len(wanted), 3) if wanted else 1.0
