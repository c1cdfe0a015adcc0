"""The current launch options for a pool's elastic tiers: instance types, locations and budget."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from rmctl.controllers.cloud.instance_types import obstacle_of, shapes_of
from rmctl.resources.kinds.pool import NO_MACHINE, InstanceShape, Tier
from rmctl.resources.records.machine import LaunchBackoff
from rmctl.resources.tier_catalog import TierCatalog

NO_CATALOG = TierCatalog()


class SupplyReader(Protocol):
    def catalogs(self, pool: str) -> Mapping[str, TierCatalog]: ...

    def launch_backoffs(self, pool: str) -> Sequence[LaunchBackoff]: ...

    def hourly_cost(self, pool: str) -> float: ...


@dataclass(frozen=True)
class Supply:
    """A pool's launch options. A place is a subnet or a zone; "" lets the provider choose."""

    catalogs: Mapping[str, TierCatalog] = field(default_factory=dict)
    """Keyed by tier name."""
    launch_backoffs: Sequence[LaunchBackoff] = ()
    spent: float = 0.0
    """The total hourly price of the pool's instances."""
    open_without_price: tuple[str, ...] = ()
    """As in the pool's status."""

    @classmethod
    def of(cls, reader: SupplyReader, pool: str) -> Supply:
        return cls(reader.catalogs(pool), reader.launch_backoffs(pool), reader.hourly_cost(pool))

    def catalog(self, tier: Tier) -> TierCatalog:
        return self.catalogs.get(tier.name, NO_CATALOG)

    def obstacle(self, tier: Tier) -> str | None:
        """Return the reason why the tier cannot launch any instances, or None."""
        return NO_MACHINE if tier.lacks_machine else obstacle_of(tier, self.catalog(tier))

    def shapes(self, tier: Tier) -> tuple[InstanceShape, ...]:
        """Return the tier's instance types in launch order."""
        return shapes_of(tier, self.catalog(tier))

    def shape(self, tier: Tier, instance_type: str) -> InstanceShape | None:
        return next((shape for shape in self.shapes(tier) if shape.instance_type == instance_type), None)

    def zone_of(self, tier: Tier, place: str) -> str:
        """Given a subnet or a zone name, return its zone, or an empty string if it is unknown."""
        return self.catalog(tier).subnet_zones.get(place, "") if place in tier.launch_subnets else place

    def zones(self, tier: Tier, places: Sequence[str]) -> tuple[str, ...]:
        """Return the known zones for these locations."""
        return tuple(dict.fromkeys(zone for place in places if (zone := self.zone_of(tier, place))))

    def open_places(self, tier: Tier, instance_type: str) -> tuple[str, ...]:
        """Return the locations that offer this type and are not in backoff after a failed launch."""
        avoided = {entry.place for entry in self.backoffs(tier, instance_type)}
        if "" in avoided or (avoided and tier.launch_locations == ("",)):
            return ()
        offering = self.catalog(tier).offering(instance_type)
        offered = None if offering is None or offering.zones is None else ("", *offering.zones)
        return tuple(
            place
            for place in tier.launch_locations
            if place not in avoided and (offered is None or self.zone_of(tier, place) in offered)
        )

    def backoffs(self, tier: Tier, instance_type: str) -> tuple[LaunchBackoff, ...]:
        """Return the backoffs that apply to this type, including tier-wide backoffs."""
        return tuple(
            entry
            for entry in self.launch_backoffs
            if entry.tier == tier.name and entry.instance_type in ("", instance_type)
        )


NO_SUPPLY = Supply()
