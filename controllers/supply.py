"""What the elastic tiers of a pool can launch right now: instance types, their locations, and the budget."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from rmctl.controllers.instance_types import obstacle_of, shapes_of
from rmctl.resources.kinds.pool import NO_MACHINE, InstanceShape, Tier
from rmctl.resources.records.machine import SoldOut
from rmctl.resources.tier_catalog import TierCatalog

NO_CATALOG = TierCatalog()


class SupplyReader(Protocol):
    def catalogs(self, pool: str) -> Mapping[str, TierCatalog]: ...

    def sold_out(self, pool: str) -> Sequence[SoldOut]: ...

    def spent(self, pool: str) -> float: ...


@dataclass(frozen=True)
class Supply:
    """A place is a subnet or a zone; "" leaves the choice to the provider."""

    catalogs: Mapping[str, TierCatalog] = field(default_factory=dict)
    """By tier name."""
    sold_out: Sequence[SoldOut] = ()
    spent: float = 0.0
    """The hourly price of the pool's instances."""

    @classmethod
    def of(cls, reader: SupplyReader, pool: str) -> Supply:
        return cls(reader.catalogs(pool), reader.sold_out(pool), reader.spent(pool))

    def catalog(self, tier: Tier) -> TierCatalog:
        return self.catalogs.get(tier.name, NO_CATALOG)

    def obstacle(self, tier: Tier) -> str:
        """Why the tier cannot launch any instance, or ""."""
        return NO_MACHINE if tier.lacks_machine else obstacle_of(tier, self.catalog(tier))

    def shapes(self, tier: Tier) -> tuple[InstanceShape, ...]:
        """The tier's instance types, in the order in which they are tried."""
        return shapes_of(tier, self.catalog(tier))

    def shape(self, tier: Tier, instance_type: str) -> InstanceShape | None:
        return next((shape for shape in self.shapes(tier) if shape.instance_type == instance_type), None)

    def zone_of(self, tier: Tier, place: str) -> str:
        """The zone of a place, or "" if it is unknown."""
        return self.catalog(tier).subnet_zones.get(place, "") if place in tier.subnet_places else place

    def zones(self, tier: Tier, places: Sequence[str]) -> tuple[str, ...]:
        """The known zones of these places."""
        return tuple(dict.fromkeys(zone for place in places if (zone := self.zone_of(tier, place))))

    def open_places(self, tier: Tier, instance_type: str) -> tuple[str, ...]:
        """The places that offer this type and are not being avoided after a failed launch."""
        avoided = {entry.place for entry in self.backoffs(tier, instance_type)}
        if "" in avoided or (avoided and tier.places == ("",)):
            return ()
        offering = self.catalog(tier).offering(instance_type)
        offered = None if offering is None or offering.zones is None else ("", *offering.zones)
        return tuple(
            place
            for place in tier.places
            if place not in avoided and (offered is None or self.zone_of(tier, place) in offered)
        )

    def backoffs(self, tier: Tier, instance_type: str) -> tuple[SoldOut, ...]:
        """The entries that concern this type, including those for the whole tier."""
        return tuple(
            entry for entry in self.sold_out if entry.tier == tier.name and entry.instance_type in ("", instance_type)
        )


NO_SUPPLY = Supply()
