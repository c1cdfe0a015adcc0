"""The read-only interface that each provider implements to populate a tier's catalog."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.kinds.pool import GpuShape, InstanceShape
from rmctl.resources.tier_catalog import CatalogQuery, Offering, usable_memory

ANY_ZONE = ""
Prices = Mapping[str, Mapping[str, float]]
"""Hourly prices by instance type and zone. A region-wide price uses the zone `ANY_ZONE`."""


class CatalogSource(Protocol):
    """A source of catalog data. Each method returns a complete result or raises CallFailed, without retrying.

    Implementations are thread-safe. `region` is the default for tiers that do not specify one.
    """

    provider: str
    region: str

    def list_types(self, query: CatalogQuery) -> Sequence[Offering]:
        """Return the instance types that match the query's patterns or that it names explicitly.

        The result may include other types too. It is not filtered by architecture, and has no zones or prices.
        """
        ...

    def list_zones(self, query: CatalogQuery, types: Sequence[str]) -> Mapping[str, Sequence[str]] | None:
        """Return the zones that offer each type, or None if the provider does not report this."""
        ...

    def list_prices(self, query: CatalogQuery, types: Sequence[str], now: float) -> Prices: ...

    def list_subnet_zones(self, query: CatalogQuery) -> Mapping[str, str]:
        """Return the zone of each subnet in the query. Subnets that do not exist are omitted."""
        ...

    def resolve_image(self, query: CatalogQuery) -> str:
        """Return the ID of the latest image that matches the query."""
        ...


def offering_of(
    name: str, *, vcpus: int, memory_mib: int, gpus: Sequence[GpuShape], architecture: str, flexible: bool
) -> Offering:
    """Build an offering from the nominal memory. Cores equal vCPUs, because agents report logical CPUs as cores."""
    shape = InstanceShape(
        instance_type=name,
        total_capacity=vcpus,
        total_cores=vcpus,
        memory_mib=usable_memory(memory_mib),
        gpus=tuple(gpus),
    )
    return Offering(shape=shape, flexible=flexible, architecture=architecture, nominal_memory_mib=memory_mib)


@contextmanager
def prefix_errors(action: str) -> Iterator[None]:
    """Prefix a failure's message with the API action, since providers rarely say which permission is missing."""
    try:
        yield
    except CallFailed as error:
        raise CallFailed(error.kind, f"{action}: {error}") from None
