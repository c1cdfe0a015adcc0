"""Fetches instance types, prices, subnets and images from EC2, the Price List API and Systems Manager."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from rmctl.controllers.providers.machines.aws import Aws
from rmctl.controllers.providers.machines.catalog_source import (
    ANY_ZONE,
    CatalogSource,
    Prices,
    offering_of,
    prefix_errors,
)
from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.devices import gpu_model
from rmctl.resources.kinds.cloud_traits import SSM_PREFIX
from rmctl.resources.kinds.pool import GpuShape
from rmctl.resources.tier_catalog import CatalogQuery, Offering
from rmctl.resources.type_patterns import literal_prefix

STOCK_PARAMETERS = {
    "debian-12": "/aws/service/debian/release/12/latest/{}",
    "debian-13": "/aws/service/debian/release/13/latest/{}",
    "ubuntu-24.04": "/aws/service/canonical/ubuntu/server/24.04/stable/current/{}/hvm/ebs-gp3/ami-id",
}
"""The public SSM parameters that hold each distribution's latest image. `{}` is the Debian architecture name."""
DEBIAN_ARCHITECTURES = {"x86_64": "amd64", "arm64": "arm64"}
IMAGE_ID = re.compile(r"ami-[0-9a-f]+")
PRICING_REGIONS = {
    "ap": "ap-south-1", "cn": "cn-northwest-1", "eu": "eu-central-1", "eusc-de": "eusc-de-east-1", "us-gov": None,
    "eu-isoe": "eu-isoe-west-1", "us-iso": "us-iso-east-1", "us-isob": "us-isob-east-1", "us-isof": "us-isof-south-1",
}  # fmt: skip
"""The Price List API endpoint for each region prefix. Credentials are valid only within their own partition."""
DEFAULT_PRICING_REGION = "us-east-1"
ON_DEMAND_LINUX = {
    "operatingSystem": "Linux",
    "preInstalledSw": "NA",
    "tenancy": "Shared",
    "capacitystatus": "Used",
    "marketoption": "OnDemand",
}
SPOT_LINUX = ("Linux/UNIX", "Linux/UNIX (Amazon VPC)")
USABLE_VRAM_GIB = {"T4": 15, "T4G": 15, "H200": 140}
"""The models for which EC2 lists more memory than the driver reports."""
NVSWITCH_TYPES = re.compile(r"p[4-6]")
"""The types in which NVLink connects all GPUs. EC2 does not describe links."""
CLOCK_SKEW_SECONDS = 300.0
MAX_FILTER_VALUES = 100
MAX_PRICED_FAMILIES = 8
"""Above this many instance families, fetching the whole regional price list takes fewer calls."""


class AwsCatalog(CatalogSource):
    provider = "aws"

    def __init__(self, cloud: Aws) -> None:
        self._cloud = cloud
        self.region = cloud.region

    def list_types(self, query: CatalogQuery) -> Sequence[Offering]:
        """List the instance types that may match the query's patterns or declared types.

        EC2 filters are documented to support only a trailing `*`, so each pattern is widened to its literal prefix.
        """
        prefixes = sorted({literal_prefix(pattern) + "*" for pattern in (*query.patterns, *query.declared)})
        with self._calling("ec2:DescribeInstanceTypes", query.region) as ec2:
            return [
                _offering(item)
                for filters in _filters("instance-type", prefixes)
                for item in _items(ec2, "describe_instance_types", "InstanceTypes", 100, Filters=filters)
            ]

    def list_zones(self, query: CatalogQuery, types: Sequence[str]) -> Mapping[str, Sequence[str]]:
        zones = defaultdict(list)
        with self._calling("ec2:DescribeInstanceTypeOfferings", query.region) as ec2:
            for filters in _filters("instance-type", types):
                request = {"LocationType": "availability-zone", "Filters": filters}
                for item in _items(ec2, "describe_instance_type_offerings", "InstanceTypeOfferings", 1000, **request):
                    zones[item["InstanceType"]].append(item["Location"])
        return dict(zones)

    def list_prices(self, query: CatalogQuery, types: Sequence[str], now: float) -> Prices:
        return self._spot_prices(query.region, types, now) if query.spot else self._list_prices(query.region, types)

    def list_subnet_zones(self, query: CatalogQuery) -> Mapping[str, str]:
        """Return each subnet's zone. Uses a filter, because `SubnetIds` fails the call if any subnet is missing."""
        with self._calling("ec2:DescribeSubnets", query.region) as ec2:
            return {
                subnet["SubnetId"]: subnet["AvailabilityZone"]
                for filters in _filters("subnet-id", query.subnets)
                for subnet in _items(ec2, "describe_subnets", "Subnets", 1000, Filters=filters)
            }

    def resolve_image(self, query: CatalogQuery) -> str:
        name = _parameter(query)
        with self._calling("ssm:GetParameter", query.region, name) as ssm:
            value: str = ssm.get_parameter(Name=name)["Parameter"]["Value"]
            if not IMAGE_ID.fullmatch(value):  # do not quote the value, which could be a secret
                raise CallFailed("INVALID", "the value is not an image ID")
            return value

    def _spot_prices(self, region: str, types: Sequence[str], now: float) -> Prices:
        """Return current spot prices. The history always starts with the price in effect at `StartTime`."""
        since = datetime.fromtimestamp(now - CLOCK_SKEW_SECONDS, UTC)
        prices: dict[str, dict[str, float]] = defaultdict(dict)
        with self._calling("ec2:DescribeSpotPriceHistory", region) as ec2:
            for chunk in _chunks(types):
                request = {"InstanceTypes": chunk, "ProductDescriptions": SPOT_LINUX, "StartTime": since}
                history = _items(ec2, "describe_spot_price_history", "SpotPriceHistory", 1000, **request)
                for change in sorted(history, key=lambda change: change["Timestamp"]):
                    prices[change["InstanceType"]][change["AvailabilityZone"]] = float(change["SpotPrice"])
        return dict(prices)

    def _list_prices(self, region: str, types: Sequence[str]) -> Prices:
        terms = {"regionCode": region, **ON_DEMAND_LINUX}
        common = [{"Type": "TERM_MATCH", "Field": field, "Value": value} for field, value in terms.items()]
        families = sorted({name.partition(".")[0] + "." for name in types})
        queries = [[*common, {"Type": "CONTAINS", "Field": "instanceType", "Value": family}] for family in families]
        endpoint_region = PRICING_REGIONS.get(region.rsplit("-", 2)[0], DEFAULT_PRICING_REGION)
        if endpoint_region is None:
            return {}
        prices: dict[str, float] = {}
        with self._calling("pricing:GetProducts", endpoint_region) as pricing:
            for filters in queries if len(queries) <= MAX_PRICED_FAMILIES else [common]:
                request = {"ServiceCode": "AmazonEC2", "FormatVersion": "aws_v1", "Filters": filters}
                for product in _items(pricing, "get_products", "PriceList", 100, **request):
                    for name, price in _hourly_prices(json.loads(product)):
                        prices[name] = max(price, prices.get(name, 0.0))
        return {name: {ANY_ZONE: price} for name, price in prices.items()}

    @contextmanager
    def _calling(self, action: str, region: str, resource: str = "") -> Iterator[Any]:
        with (
            prefix_errors(f"{action} {resource}".rstrip()),
            self._cloud.calling(action.partition(":")[0], region) as client,
        ):
            yield client


def _items(client: Any, operation: str, key: str, page_size: int, **request: Any) -> Iterator[Any]:
    """Yield the items from all pages. `page_size` is the operation's maximum."""
    for page in client.get_paginator(operation).paginate(**request, PaginationConfig={"PageSize": page_size}):
        yield from page[key]


def _chunks(values: Sequence[str]) -> Iterator[list[str]]:
    return (list(values[start : start + MAX_FILTER_VALUES]) for start in range(0, len(values), MAX_FILTER_VALUES))


def _filters(name: str, values: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
    return ([{"Name": name, "Values": chunk}] for chunk in _chunks(values))


def _offering(item: Mapping[str, Any]) -> Offering:
    """Convert an EC2 instance type to an offering.

    Only NVIDIA GPUs are counted, since agents detect no others. Older types that also support i386 count as x86_64.
    """
    listed = item.get("GpuInfo", {}).get("Gpus", ())
    gpus = [
        _gpu_shape(item["InstanceType"], gpu, count)
        for gpu in listed
        if gpu.get("Manufacturer") == "NVIDIA" and (count := gpu.get("Count") or gpu.get("LogicalGpuCount"))
    ]
    architectures = item["ProcessorInfo"]["SupportedArchitectures"]
    offering = offering_of(
        item["InstanceType"],
        vcpus=item["VCpuInfo"]["DefaultVCpus"],
        memory_mib=item["MemoryInfo"]["SizeInMiB"],
        gpus=gpus,
        architecture="x86_64" if "x86_64" in architectures else architectures[0],
        flexible=False,
    )
    return offering.model_copy(update={"partial_gpu": any(gpu.get("GpuPartitionSize", 1) < 1 for gpu in listed)})


def _gpu_shape(instance_type: str, gpu: Mapping[str, Any], count: int) -> GpuShape:
    model = gpu_model(gpu["Name"]).upper()
    vram_gib = USABLE_VRAM_GIB.get(model) or round(gpu.get("MemoryInfo", {}).get("SizeInMiB", 0) / 1024)
    has_nvlink = count > 1 and NVSWITCH_TYPES.match(instance_type) is not None
    return GpuShape(model=model, count=count, vram_gib=vram_gib or None, nvlink=has_nvlink or None)


def _hourly_prices(product: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield (instance type, hourly price) in the price list's currency, which depends on the partition."""
    name = product["product"]["attributes"].get("instanceType")
    for term in product["terms"].get("OnDemand", {}).values():
        for dimension in term["priceDimensions"].values():
            if name and dimension["unit"] == "Hrs":
                amounts = dimension["pricePerUnit"]
                yield name, float(amounts.get("USD") or next(iter(amounts.values()), 0))


def _parameter(query: CatalogQuery) -> str:
    if query.image.startswith(SSM_PREFIX):
        return query.image.removeprefix(SSM_PREFIX)
    if query.image not in STOCK_PARAMETERS:
        raise CallFailed("INVALID", f"aws has no stock image {query.image}: use one of {', '.join(STOCK_PARAMETERS)}")
    return STOCK_PARAMETERS[query.image].format(DEBIAN_ARCHITECTURES[query.architecture])
