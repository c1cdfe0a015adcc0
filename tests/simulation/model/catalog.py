"""The catalog calls of the simulated provider, which fail like its other read-only calls."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rmctl.controllers.providers.machines.catalog_source import ANY_ZONE, CatalogSource, Prices, offering_of
from rmctl.resources.kinds.pool import GpuShape
from rmctl.resources.tier_catalog import CatalogQuery, Offering
from tests.simulation.model.cloud import CloudWorld
from tests.simulation.model.hardware import GPU_MODEL, STOCK_IMAGE_ID, SUBNET_ZONES, TYPES, zones_of


class SimulatedCatalog(CatalogSource):
    provider = "aws"

    def __init__(self, cloud: CloudWorld, region: str) -> None:
        self.region = region
        self._cloud = cloud

    def list_types(self, query: CatalogQuery) -> Sequence[Offering]:
        self._cloud.describe(query.region)
        return [
            offering_of(
                name,
                vcpus=hardware.vcpus,
                memory_mib=hardware.memory_mib,
                gpus=[GpuShape(model=GPU_MODEL, count=hardware.gpus)] if hardware.gpus else [],
                architecture="x86_64",
                flexible=False,
            )
            for name, hardware in TYPES.items()
        ]

    def list_zones(self, query: CatalogQuery, types: Sequence[str]) -> Mapping[str, Sequence[str]]:
        self._cloud.describe(query.region)
        return dict.fromkeys(types, zones_of(query.region))

    def list_prices(self, query: CatalogQuery, types: Sequence[str], now: float) -> Prices:
        self._cloud.describe(query.region)
        return {name: {ANY_ZONE: TYPES[name].price} for name in types}

    def list_subnet_zones(self, query: CatalogQuery) -> Mapping[str, str]:
        self._cloud.describe(query.region)
        return {subnet: SUBNET_ZONES[subnet] for subnet in query.subnets}

    def resolve_image(self, query: CatalogQuery) -> str:
        self._cloud.describe(query.region)
        return STOCK_IMAGE_ID
