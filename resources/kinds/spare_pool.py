"""Spare pool: how many idle instances a pool keeps ready, and for which templates."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, Any, ClassVar

from pydantic import Field, JsonValue

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job_entry import Names
from rmctl.resources.kinds.pool import PoolSpec, Tier
from rmctl.resources.model import Bool, BrokenRule, Count, Frozen, Instant, Int, Text, duplicates
from rmctl.resources.resource import ManagedResource, Spec, Status

SPARES_FINALIZER = "rmctl/spares"
"""Delays a spare pool's deletion while any of its spares may still exist."""
MAX_SPARES = 1000
TAG = ("warmFor", "reservedFor", "exclusive")
"""The fields that are copied from a spare pool into each of its nodes' specs."""


class SpareShape(Frozen):
    """The instances to launch as spares."""

    instance_type: Annotated[Text, Field(min_length=1)]
    """An instance type that each of the `tiers` offers."""
    region: Annotated[Text, Field(min_length=1)]
    """The region to launch in. It must match the tier's region if the tier has one."""


class SparePoolSpec(Spec):
    """A number of idle, booted nodes that a pool keeps ready for new and recovering jobs."""

    renamed_fields: ClassVar[Mapping[str, str]] = {"spec": "shape"}
    pool: Annotated[Text, Field(min_length=1)]
    """The pool that the spares belong to. Must equal `metadata.name`, so a pool has at most one spare-pool."""
    target_count: Annotated[Int, Field(ge=0, le=MAX_SPARES)]
    """The number of spares to maintain. A spare that receives a job is replaced."""
    shape: SpareShape
    """The instances to launch as spares. A change affects only new spares."""
    tiers: Annotated[Names, Field(min_length=1)] | None = None
    """The elastic tiers in which spares are launched, in order of preference. Defaults to the pool's first one."""
    warm_for: tuple[Text, ...] = ()
    """The templates whose images the spares pull in advance."""
    reserved_for: tuple[Text, ...] = ()
    """The templates whose jobs get first choice of the spares."""
    exclusive: Bool = False
    """Exclude the jobs of all other templates, unless their bundle sets `overrideReservation`. Requires
    `reservedFor`."""

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:
        return broken_tag_rules(document)

    def tiers_in(self, pool: PoolSpec) -> list[Tier]:
        """Return the tiers to refill from, without those that the pool no longer has."""
        elastic = {tier.name: tier for tier in pool.tiers if tier.scale_out == "elastic"}
        return [elastic[name] for name in self.tiers or list(elastic)[:1] if name in elastic]


def broken_tag_rules(document: Mapping[str, Any]) -> Iterable[BrokenRule]:
    """Validate `warmFor`, `reservedFor` and `exclusive`, in either a spare pool's spec or a node's `spec.spare`."""
    if document.get("exclusive") is True and not document.get("reservedFor"):
        message = "requires reservedFor: without a template, no job could use the spares"
        yield BrokenRule("exclusive", message, "exclusiveWithoutReservedFor")
    for field in ("warmFor", "reservedFor"):
        names = document.get(field)
        listed = [name for name in names if isinstance(name, str)] if isinstance(names, list | tuple) else []
        for name in duplicates(listed):
            yield BrokenRule(field, f'duplicate value "{name}"')


class SpareNode(Frozen):
    """One hot spare."""

    name: str
    """The name of the node."""
    ready: bool = False
    """Whether the node's agent has connected, and is responding."""
    silent: bool = False
    """Whether the node's agent has stopped responding."""
    warmth: float = 0
    """The fraction of the `warmFor` images that the node has pulled."""
    last_activity: Instant | None = None
    """When the node became idle, or else when it was created."""


class SpareChange(Frozen):
    """A changed field in the spec."""

    field: str
    """The name of the field."""
    before: JsonValue = None
    """The previous value."""
    after: JsonValue = None
    """The new value."""


class SparePoolStatus(Status):
    """The observed state of a spare pool."""

    target: int = 0
    """The `targetCount` at the last reconcile."""
    effective: int = 0
    """The number of spares that can receive a job, including those that are still launching or are silent."""
    prospective: int = 0
    """The number of spares that are still launching."""
    warm: int = 0
    """The number of spares that have pulled all `warmFor` images."""
    consumed_last_hour: int = 0
    """The number of spares that received a job within the last hour."""
    nodes: tuple[SpareNode, ...] = ()
    """The current spares."""
    next_attempt_at: Instant | None = None
    """When a failed launch will be retried."""
    problem: str = ""
    """Why the last launch failed."""
    last_diff: tuple[SpareChange, ...] = ()
    """The fields affected by the last spec change."""
    consumed_at: tuple[Instant, ...] = ()
    """The times within the last hour at which a spare received a job."""
    replaced_at: tuple[Instant, ...] = ()
    """The times within the last hour at which a spare was terminated less than an hour after its launch."""
    failed_at: tuple[Instant, ...] = ()
    """The times within the last hour at which an unused spare was lost, or became unable to run jobs."""
    suggested_target: int | None = None
    """A `targetCount` that would have avoided the terminations in `replacedAt`."""
    ordered: Count = 0
    """The total number of launches, used to name new nodes."""
    applied: dict[str, JsonValue] = Field(default_factory=dict)
    """The spec that was last applied to the spares."""

    @property
    def silent(self) -> int:
        return sum(node.silent for node in self.nodes)

    @property
    def ready(self) -> int:
        """The number of spares whose agents have connected, and are responding."""
        return self.effective - self.prospective - self.silent


class SparePool(ManagedResource[SparePoolSpec, SparePoolStatus]):
    """A spare pool resource."""


def fields_of(spec: SparePoolSpec) -> Document:
    """Return the spec as a document, including defaults."""
    return spec.model_dump(mode="json", by_alias=True)


def changes(before: Document, after: Document) -> tuple[SpareChange, ...]:
    """Return the changed fields, in spec order. Both documents must contain every field."""
    return tuple(
        SpareChange(field=name, before=before.get(name), after=value)
        for name, value in after.items()
        if before.get(name) != value
    )


def warmth(held: Collection[str], wanted: Collection[str]) -> float:
    """Return the fraction of the wanted images that a node has, from 0 to 1."""
    return round(len(set(held) & set(wanted)) / len(wanted), 3) if wanted else 1.0
