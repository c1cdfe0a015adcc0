"""What a provider reports about the instance types, subnets and image of an elastic tier."""

from __future__ import annotations

from pydantic import Field

from rmctl.resources.kinds.pool import InstanceShape
from rmctl.resources.model import Frozen


class Offering(Frozen):
    """An instance type as its provider describes it. The shape has the usable memory, not the nominal."""

    shape: InstanceShape
    zones: tuple[str, ...] | None = None
    """The zones that offer the type; None if they are unknown."""
    flexible: bool | None = None
    """Whether the launch request chooses the size, as with OCI's flexible shapes; None if that is unknown."""


class TierCatalog(Frozen):
    types: tuple[Offering, ...] = ()
    subnet_zones: dict[str, str] = Field(default_factory=dict)
    image: str = ""
    """The ID to which the tier's `stockImage` is pinned."""
    problem: str = ""
    """Why the last refresh failed."""

    def offering(self, instance_type: str) -> Offering | None:
        return next((offering for offering in self.types if offering.shape.instance_type == instance_type), None)
