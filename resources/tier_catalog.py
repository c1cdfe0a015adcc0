"""What a provider reports about the instance types, subnets and image of an elastic tier."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Literal

from pydantic import Field

from rmctl.resources.kinds.launch_rules import SSM_PREFIX
from rmctl.resources.kinds.oci_shapes import USABLE_MEMORY_FRACTION
from rmctl.resources.kinds.pool import InstanceShape, Machine, Tier
from rmctl.resources.model import Frozen

Part = Literal["types", "zones", "prices", "subnets", "image"]
"""A part of a catalog that is looked up, and can fail, independently of the others."""


class CatalogQuery(Frozen):
    """Everything in a tier that its catalog depends on."""

    provider: str
    region: str
    patterns: tuple[str, ...] = ()
    declared: tuple[str, ...] = ()
    """Declared types that the provider must describe too, because their size may be flexible."""
    spot: bool = False
    zones: tuple[str, ...] = ()
    subnets: tuple[str, ...] = ()
    image: str = ""
    """The name of a stock image, or a parameter with `SSM_PREFIX`."""
    machine: Machine | None = None
    """Set if the catalog holds something that lasts until `machine` changes: a pinned image, or reported memory."""

    @property
    def architecture(self) -> str:
        return "" if self.machine is None else self.machine.architecture

    @property
    def is_essential(self) -> bool:
        """Whether the tier needs the answer to launch as specified, and does not merely launch better with it."""
        return self.machine is not None


class Offering(Frozen):
    """An instance type as its provider describes it. The shape has the usable memory, not the nominal."""

    shape: InstanceShape
    zones: tuple[str, ...] | None = None
    """The zones that offer the type; None if they are unknown."""
    flexible: bool | None = None
    """Whether the launch request chooses the size, as with OCI's flexible shapes; None if that is unknown."""
    architecture: str = "x86_64"
    nominal_memory_mib: int = 0
    memory_reported: bool = False
    """Whether the shape's memory is what an instance reported, rather than an estimate."""


class TierCatalog(Frozen):
    query: CatalogQuery | None = None
    types: tuple[Offering, ...] = ()
    subnet_zones: dict[str, str] = Field(default_factory=dict)
    image: str = ""
    """The ID to which the query's image resolved."""
    problems: dict[Part, str] = Field(default_factory=dict)
    """The provider's error for each part that the last refresh could not get. Such a part keeps its earlier value."""
    revision: int = 0
    """Changes with the fields above. 0 if the catalog is not stored."""
    refreshed_at: float | None = None
    """When a refresh last succeeded in every part, in Unix seconds."""
    awaits: str = ""
    """The tier whose first refresh since its last change is outstanding: this one, or one that is tried before it."""

    def offering(self, instance_type: str) -> Offering | None:
        return self._offerings.get(instance_type)

    @cached_property
    def _offerings(self) -> Mapping[str, Offering]:
        return {offering.shape.instance_type: offering for offering in self.types}

    def zones_of(self, subnets: tuple[str, ...], zones: tuple[str, ...]) -> frozenset[str] | None:
        """The zones in which a tier with these subnets and zones launches; None if it may be any."""
        if subnets:
            known = all(subnet in self.subnet_zones for subnet in subnets)
            return frozenset(self.subnet_zones[subnet] for subnet in subnets) if known else None
        return frozenset(zones) or None


def query_of(tier: Tier, default_region: str) -> CatalogQuery | None:
    """None if there is nothing to ask the provider."""
    machine = tier.machine
    if tier.scale_out != "elastic" or machine is None:
        return None
    is_parameter = tier.kind == "aws" and (machine.image or "").startswith(SSM_PREFIX)
    image = machine.stock_image or (machine.image if is_parameter else "") or ""
    declared = tuple(shape.instance_type for shape in tier.candidate_instance_types) if tier.kind == "oci" else ()
    if not (tier.instance_types or declared or tier.subnet_places or image):
        return None
    return CatalogQuery(
        provider=tier.kind,
        region=tier.region or default_region,
        patterns=tier.instance_types,
        declared=declared,
        spot=tier.launch_mode == "spot",
        zones=tier.zones,
        subnets=tier.subnet_places,
        image=image,
        machine=machine if tier.instance_types or machine.stock_image else None,
    )


def usable_memory(nominal_mib: int) -> int:
    """The memory that is expected to remain after the hypervisor and the kernel."""
    return int(nominal_mib * USABLE_MEMORY_FRACTION)
