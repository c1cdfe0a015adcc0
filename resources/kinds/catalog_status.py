"""The part of a tier's status that shows its catalog."""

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
    """Its CPU capacity, in vCPU."""
    memory_mib: Annotated[int, Field(alias="memoryMiB")]
    """The memory that jobs can use."""
    gpus: str = ""
    """The number and model of its GPUs."""
    price_per_hour: float | None = None
    """Its hourly price."""
    source: str = "declared"
    """Where the memory figure comes from: `declared`, `estimated` from the nominal size, or `reported` by a node."""


class CatalogStatus(Frozen):
    """What the provider has reported about a tier's instance types, subnets and image."""

    pending: bool = False
    """Whether the first refresh since the tier changed is still outstanding."""
    refreshed_at: Instant | None = None
    """When a refresh last succeeded completely."""
    type_count: int = 0
    """The number of instance types that the tier can launch."""
    types: tuple[TypeStatus, ...] = ()
    """The first 40 of those types, in the order in which they are tried. Empty without `instanceTypes`."""
    image: str = ""
    """The ID to which `stockImage`, or an `image` that names a parameter, has resolved."""
    subnet_zones: dict[str, str] = Field(default_factory=dict)
    """The zone of each subnet."""
    problems: tuple[str, ...] = ()
    """The provider's errors during the last refresh, and the patterns that select nothing."""
