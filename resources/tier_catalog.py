"""Provider data about an elastic tier's instance types, subnets and image."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Literal

from pydantic import Field

from rmctl.resources.kinds.cloud_traits import SSM_PREFIX, traits_of
from rmctl.resources.kinds.oci_shapes import USABLE_MEMORY_FRACTION
from rmctl.resources.kinds.pool import InstanceShape, Machine, Tier
from rmctl.resources.model import Frozen

Part = Literal["types", "zones", "prices", "subnets", "image"]
"""A section of the catalog. Each is fetched, and can fail, independently."""


class CatalogQuery(Frozen):
    """The tier settings that its catalog depends on."""

    provider: str
    region: str
    patterns: tuple[str, ...] = ()
    declared: tuple[str, ...] = ()
    """Declared types that must also be looked up, because their size may be flexible, or they have no price."""
    spot: bool = False
    zones: tuple[str, ...] = ()
    subnets: tuple[str, ...] = ()
    image: str = ""
    """The name of a stock image, or a parameter with `SSM_PREFIX`."""
    machine: Machine | None = None
    """Set if the catalog holds data that is valid until `machine` changes: a pinned image, or reported memory."""

    @property
    def architecture(self) -> str:
        return "" if self.machine is None else self.machine.architecture

    @property
    def is_essential(self) -> bool:
        """Whether the tier needs the catalog in order to launch as specified, rather than only as an optimization."""
        return self.machine is not None


class Offering(Frozen):
    """An instance type as described by its provider. The shape holds usable memory, not nominal memory."""

    shape: InstanceShape
    zones: tuple[str, ...] | None = None
    """The zones that offer the type, or None if unknown."""
    flexible: bool | None = None
    """Whether the size is chosen at launch, as with OCI's flexible shapes, or None if unknown."""
    partial_gpu: bool = False
    """Whether the type's GPU is only a partition of the named model."""
    architecture: str = "x86_64"
    nominal_memory_mib: int = 0
    memory_reported: bool = False
    """Whether the shape's memory was reported by an instance, rather than estimated."""


class TierCatalog(Frozen):
    query: CatalogQuery | None = None
    types: tuple[Offering, ...] = ()
    subnet_zones: dict[str, str] = Field(default_factory=dict)
    image: str = ""
    """The ID that the query's image resolved to."""
    problems: dict[Part, str] = Field(default_factory=dict)
    """The provider's error for each part that failed in the last refresh. Those parts retain their previous values."""
    retries_subnets: bool = False
    """Whether launches wait for the subnets' zones, because their lookup has just failed with a transient error."""
    revision: int = 0
    """Changes whenever the fields above do. 0 if the catalog has not been stored."""
    refreshed_at: float | None = None
    """When the last fully successful refresh took place, in Unix seconds."""
    awaits: str = ""
    """The name of a tier that has changed and is awaiting a refresh: this tier, or one that is tried before it."""

    def offering(self, instance_type: str) -> Offering | None:
        return self._offerings.get(instance_type)

    @cached_property
    def _offerings(self) -> Mapping[str, Offering]:
        return {offering.shape.instance_type: offering for offering in self.types}

    def zones_of(self, subnets: tuple[str, ...], zones: tuple[str, ...]) -> frozenset[str] | None:
        """Return the zones that a tier launches in, given its subnets and zones, or None if it could be any zone."""
        if subnets:
            known = all(subnet in self.subnet_zones for subnet in subnets)
            return frozenset(self.subnet_zones[subnet] for subnet in subnets) if known else None
        return frozenset(zones) or None


def query_of(tier: Tier, default_region: str) -> CatalogQuery | None:
    """Return the tier's catalog query, or None if nothing needs to be looked up."""
    machine = tier.machine
    if tier.scale_out != "elastic" or machine is None:
        return None
    traits = traits_of(tier.kind)
    is_parameter = traits.resolves_image_parameters and (machine.image or "").startswith(SSM_PREFIX)
    image = machine.stock_image or (machine.image if is_parameter else "") or ""
    fetches_prices = traits.reports_prices and tier.instance_types
    declared = tuple(
        shape.instance_type
        for shape in tier.candidate_instance_types
        if traits.has_flexible_shapes
        or (fetches_prices and shape.price_per_hour is None and shape.instance_type not in tier.prices)
    )
    if not (tier.instance_types or declared or tier.launch_subnets or image):
        return None
    return CatalogQuery(
        provider=tier.kind,
        region=tier.region or default_region,
        patterns=tier.instance_types,
        declared=declared,
        spot=tier.launch_mode == "spot",
        zones=tier.zones,
        subnets=tier.launch_subnets,
        image=image,
        machine=machine if tier.instance_types or machine.stock_image else None,
    )


def usable_memory(nominal_mib: int) -> int:
    """Estimate the memory that remains after hypervisor and kernel overhead."""
    return int(nominal_mib * USABLE_MEMORY_FRACTION)
