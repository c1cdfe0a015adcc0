"""The catalog section of a tier's status."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from rmctl.resources.model import Frozen, Instant

MAX_LISTED_TYPES = 40


class TypeStatus(Frozen):
    """An instance type that a tier can launch."""

    instance_type: str
    """The provider's name for the type."""
    total_capacity: float
    """The CPU capacity, in vCPUs."""
    memory_mib: Annotated[int, Field(alias="memoryMiB")]
    """The memory available to jobs."""
    gpus: str = ""
    """The GPU count and model."""
    price_per_hour: float | None = None
    """The hourly price."""
    source: str = "declared"
    """The source of the memory size: `declared`, `estimated` from the nominal size, or `reported` by a node."""


class CatalogStatus(Frozen):
    """Provider data about a tier's instance types, subnets and image."""

    pending: bool = False
    """Whether the tier has changed and has not been refreshed since."""
    refreshed_at: Instant | None = None
    """When the last fully successful refresh took place."""
    type_count: int = 0
    """The number of instance types that the tier can launch."""
    types: tuple[TypeStatus, ...] = ()
    """The first 40 of those types, in the order they are tried. Empty unless `instanceTypes` is set."""
    image: str = ""
    """The resolved image ID, if the tier uses `stockImage` or an `image` that refers to a parameter."""
    subnet_zones: dict[str, str] = Field(default_factory=dict)
    """The zone of each subnet."""
    problems: tuple[str, ...] = ()
    """Provider errors from the last refresh, and patterns that match no instance type."""
