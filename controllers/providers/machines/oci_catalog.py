"""Fetches shapes and platform images from OCI Compute.

The Compute API does not provide prices.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from rmctl.controllers.providers.machines.catalog_source import CatalogSource, Prices, offering_of, prefix_errors
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.controllers.providers.machines.oci import Oci
from rmctl.resources.devices import gpu_model
from rmctl.resources.kinds.pool import GpuShape
from rmctl.resources.tier_catalog import CatalogQuery, Offering

STOCK_SYSTEMS = {"ubuntu-24.04": ("Canonical Ubuntu", "24.04")}
"""The operating system and version of each stock image. OCI has no Debian platform image."""
ARM_PROCESSORS = ("Ampere", "Grace")
ONE_VCPU_PER_OCPU = re.compile(r"\.Standard\.A1\.")
"""An OCPU is one vCPU on Ampere A1 shapes, and two vCPUs on all others."""


class OciCatalog(CatalogSource):
    provider = "oci"

    def __init__(self, cloud: Oci) -> None:
        self._cloud = cloud
        self.region = cloud.region

    def list_types(self, query: CatalogQuery) -> Sequence[Offering]:
        with prefix_errors("ListShapes"), self._cloud.listing("list_shapes", query.region) as shapes:
            return [_offering(shape) for shape in shapes if shape.ocpus and shape.memory_in_gbs]

    def list_zones(self, query: CatalogQuery, types: Sequence[str]) -> Mapping[str, Sequence[str]] | None:
        """Return the zones that offer each type. Shapes do not list their zones, so each zone is queried separately."""
        zones = defaultdict(list)
        for zone in query.zones:
            listing = self._cloud.listing("list_shapes", query.region, availability_domain=zone)
            with prefix_errors("ListShapes"), listing as shapes:
                for name in {shape.shape for shape in shapes}.intersection(types):
                    zones[name].append(zone)
        return dict(zones) if query.zones else None

    def list_prices(self, query: CatalogQuery, types: Sequence[str], now: float) -> Prices:  # noqa: ARG002
        return {}

    def list_subnet_zones(self, query: CatalogQuery) -> Mapping[str, str]:  # noqa: ARG002
        """Return no zones, since OCI subnets are regional."""
        return {}

    def resolve_image(self, query: CatalogQuery) -> str:
        """Return the latest platform image. Custom images, which belong to a compartment, are skipped."""
        if query.image not in STOCK_SYSTEMS:
            raise CallFailed("INVALID", f"oci has no stock image {query.image}: use {', '.join(STOCK_SYSTEMS)}")
        system, version = STOCK_SYSTEMS[query.image]
        listing = self._cloud.listing(
            "list_images",
            query.region,
            operating_system=system,
            operating_system_version=version,
            lifecycle_state="AVAILABLE",
            sort_by="TIMECREATED",
            sort_order="DESC",
        )
        with prefix_errors("ListImages"), listing as images:
            for image in images:
                name_parts = (image.display_name or "").split("-")
                architecture = "arm64" if "aarch64" in name_parts else "x86_64"
                if image.compartment_id is None and architecture == query.architecture and "Minimal" not in name_parts:
                    return str(image.id)
            raise CallFailed("INVALID", f"{query.region} has no {system} {version} image for {query.architecture}")


def _offering(shape: Any) -> Offering:
    """Convert a shape. Flexible shapes are described at their default size."""
    is_arm = any(name in (shape.processor_description or "") for name in ARM_PROCESSORS)
    has_gpus = shape.gpus and "NVIDIA" in (shape.gpu_description or "")
    return offering_of(
        shape.shape,
        vcpus=max(int(shape.ocpus * (1 if ONE_VCPU_PER_OCPU.search(shape.shape) else 2)), 1),
        memory_mib=int(shape.memory_in_gbs * 1024),
        gpus=[GpuShape(model=gpu_model(shape.gpu_description), count=shape.gpus)] if has_gpus else [],
        architecture="arm64" if is_arm else "x86_64",
        flexible=bool(shape.is_flexible or shape.ocpu_options),
    )
