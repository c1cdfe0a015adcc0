"""The read-only calls that fill a tier's catalog, which each provider implements."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.kinds.pool import GpuShape, InstanceShape
from rmctl.resources.tier_catalog import CatalogQuery, Offering, usable_memory

ANY_ZONE = ""
Prices = Mapping[str, Mapping[str, float]]
"""Hourly prices by instance type and zone. A price that holds in the whole region has the zone `ANY_ZONE`."""


class CatalogSource(Protocol):
    """Every method returns its complete result or raises CallFailed, without retries. Thread-safe.

    `region` is the region of tiers that name none.
    """

    provider: str
    region: str

    def list_types(self, query: CatalogQuery) -> Sequence[Offering]:
        """At least the types that the query selects or declares, of any architecture, without zones and prices."""
        ...

    def list_zones(self, query: CatalogQuery, types: Sequence[str]) -> Mapping[str, Sequence[str]] | None:
        """The zones that offer each type, or None if the provider cannot tell."""
        ...

    def list_prices(self, query: CatalogQuery, types: Sequence[str], now: float) -> Prices: ...

    def list_subnet_zones(self, query: CatalogQuery) -> Mapping[str, str]:
        """The zone of each of the query's subnets that exists."""
        ...

    def resolve_image(self, query: CatalogQuery) -> str:
        """The ID of the newest image that the query names."""
        ...


def offering_of(
    name: str, *, vcpus: int, memory_mib: int, gpus: Sequence[GpuShape], architecture: str, flexible: bool
) -> Offering:
    """`memory_mib` is the nominal memory. Cores equal vCPUs, because an agent reports logical CPUs as its cores."""
    shape = InstanceShape(
        instance_type=name,
        total_capacity=vcpus,
        total_cores=vcpus,
        memory_mib=usable_memory(memory_mib),
        gpus=tuple(gpus),
    )
    return Offering(shape=shape, flexible=flexible, architecture=architecture, nominal_memory_mib=memory_mib)


@contextmanager
def naming(action: str) -> Iterator[None]:
    """Put the API action in front of a failure's message, which rarely says what the caller lacks permission for."""
    try:
        yield
    except CallFailed as failed:
        raise CallFailed(failed.meaning, f"{action}: {failed}") from None
