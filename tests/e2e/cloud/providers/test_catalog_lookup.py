"""Catalog lookups through the real SDKs against the local clouds, including partial failures."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.cli.server.clouds import catalog_sources
from rmctl.controllers.cloud.catalog_report import problems_of
from rmctl.controllers.cloud.instance_types import obstacle_of, shapes_of
from rmctl.controllers.providers.machines.catalog_fetch import look_up, merge
from rmctl.resources.kinds.pool import GpuShape, InstanceShape, Tier
from rmctl.resources.tier_catalog import Offering, TierCatalog, query_of
from tests.fixtures.providers import ec2_with_catalog  # noqa: F401
from tests.support.catalog_sites import AMI, DEBIAN, NEWER_AMI, ZONES, CatalogEc2, CatalogOci, denied
from tests.support.cloud_sites import Reply, oci_error
from tests.support.cloud_stage import Clouds
from tests.support.fake_environment import FakeClock

NOW = 1_800_000_000.0
INSTALL = {"url": "https://example.com/rmctl.whl", "sha256": "0" * 64}
STOCK = {"stockImage": "debian-12", "install": INSTALL}
UNAUTHORIZED = "UnauthorizedOperation: You are not authorized to perform this operation"


@pytest.fixture
def oci(clouds: Clouds) -> CatalogOci:
    site = clouds.proxies["oci"].site = CatalogOci(FakeClock())
    return site


def a_tier(*patterns: str, **fields: Any) -> Tier:
    common = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "machine": {"image": AMI}}
    return Tier.model_validate({**common, "instanceTypes": patterns, **fields})


def refreshed(clouds: Clouds, tier: Tier, previous: TierCatalog | None = None) -> TierCatalog:
    (source,) = catalog_sources([clouds.client(tier.kind)])
    query, previous = query_of(tier, source.region), previous or TierCatalog()
    assert query is not None
    return merge(look_up(source, query, previous, NOW), previous)


def prices(tier: Tier, catalog: TierCatalog) -> dict[str, float | None]:
    return {shape.instance_type: shape.price_per_hour for shape in shapes_of(tier, catalog)}


def test_ec2_describes_every_page_of_types_with_linux_on_demand_prices(clouds: Clouds, ec2: CatalogEc2) -> None:
    subnet = ec2.subnet_in(ZONES[1])
    tier = a_tier("m6i.*", machine={**STOCK, "subnets": [subnet]})
    catalog = refreshed(clouds, tier)
    assert (catalog.problems, catalog.image, catalog.subnet_zones) == ({}, AMI, {subnet: ZONES[1]})
    assert prices(tier, catalog) == {name: price for name, price in ec2.prices.items() if name.startswith("m6i.")}
    assert all(offering.zones == ZONES for offering in catalog.types)
    shape = InstanceShape(
        instance_type="m6i.large", total_capacity=2, total_cores=2, memory_mib=7577, price_per_hour=0.096
    )
    assert catalog.offering("m6i.large") == Offering(shape=shape, zones=ZONES, flexible=False, nominal_memory_mib=8192)


def test_many_families_are_priced_with_one_query(clouds: Clouds, ec2: CatalogEc2) -> None:
    ec2.prices = {"c6i.large": 0.085, "c6i.xlarge": 0.17}
    tier = a_tier(*(f"{kind}{generation}.large" for kind in "cmr" for generation in ("5", "6i", "6a")))
    assert prices(tier, refreshed(clouds, tier)) == {"c6i.large": 0.085}
    assert (ec2.actions.count("pricing:GetProducts"), ec2.regions["pricing"]) == (1, "eu-central-1")


@pytest.mark.parametrize(
    ("region", "endpoint", "expected"),
    [("eusc-de-east-1", "eusc-de-east-1", {"m6i.large": {"": 0.1}}), ("us-gov-west-1", None, {})],
)
def test_prices_are_never_requested_from_another_partition(
    clouds: Clouds, ec2: CatalogEc2, region: str, endpoint: str | None, expected: dict[str, Any]
) -> None:
    ec2.prices = {"m6i.large": 0.1}
    (source,) = catalog_sources([clouds.client("aws")])
    query = query_of(a_tier("m6i.large"), region)
    assert query is not None
    assert (source.list_prices(query, ["m6i.large"], NOW), ec2.regions.get("pricing")) == (expected, endpoint)


def test_the_spot_price_is_the_latest_in_the_tiers_most_expensive_zone(clouds: Clouds, ec2: CatalogEc2) -> None:
    ec2.spot_history = [
        ("m6i.large", zone, price, f"2027-01-15T0{hour}:00:00Z")
        for hour, by_zone in ((7, (0.03, 0.04, 0.09)), (6, (0.08, 0.08, 0.08)))
        for zone, price in zip(ZONES, by_zone, strict=True)
    ]
    tier = a_tier("m6i.large", "m6i.xlarge", launchMode="spot", zones=ZONES[:2])
    catalog = refreshed(clouds, tier)
    assert prices(tier, catalog) == {"m6i.large": 0.04}
    assert problems_of(tier, catalog) == (
        '"m6i.xlarge" matches no usable type: m6i.xlarge has no spot price from aws; set one in the tier\'s prices',
    )


def test_a_type_with_a_fraction_of_a_gpu_must_be_declared(clouds: Clouds, ec2: CatalogEc2) -> None:
    ec2.prices = {"g6f.large": 0.2}
    catalog = refreshed(clouds, tier := a_tier("g6f.large"))
    assert obstacle_of(tier, catalog) == (
        'it has no instance types: "g6f.large" matches no usable type: g6f.large has only a fraction of a GPU, and '
        "needs the GRID driver; declare it in candidateInstanceTypes"
    )
    declared = {"instanceType": "g6f.large", "totalCapacity": 2, "totalCores": 2}
    assert prices(a_tier("g6f.large", candidateInstanceTypes=[declared]), catalog) == ec2.prices


def test_a_tier_that_fetches_prices_does_so_for_its_declared_types(clouds: Clouds, ec2: CatalogEc2) -> None:
    ec2.prices = {"m6i.large": 0.096, "g4dn.12xlarge": 3.9}
    declared = {"instanceType": "g4dn.12xlarge", "totalCapacity": 48, "totalCores": 48}
    tier = a_tier("m6i.large", candidateInstanceTypes=[declared])
    assert prices(tier, refreshed(clouds, tier)) == ec2.prices


def test_gpus_and_architectures_are_read(clouds: Clouds, ec2: CatalogEc2) -> None:
    catalog = refreshed(clouds, a_tier("g4dn.12xlarge", "m7g.large", "p5.48xlarge"))
    assert [(offering.shape.gpus, offering.architecture) for offering in catalog.types] == [
        ((GpuShape(model="T4", count=4, vram_gib=15),), "x86_64"),
        ((), "arm64"),
        ((GpuShape(model="H100", count=8, vram_gib=80, nvlink=True),), "x86_64"),
    ]


@pytest.mark.parametrize(
    ("name", "architecture", "parameter"),
    [
        ("debian-13", "arm64", "/aws/service/debian/release/13/latest/arm64"),
        (
            "ubuntu-24.04",
            "x86_64",
            "/aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id",
        ),
    ],
)
def test_a_stock_image_is_read_from_its_public_parameter(
    clouds: Clouds, ec2: CatalogEc2, name: str, architecture: str, parameter: str
) -> None:
    ec2.parameters[parameter] = NEWER_AMI
    tier = a_tier(machine={**STOCK, "stockImage": name, "architecture": architecture}, candidateInstanceTypes=[])
    assert (refreshed(clouds, tier).image, ec2.actions) == (NEWER_AMI, ["ssm:GetParameter"])


def test_a_stock_image_is_pinned_until_machine_changes(clouds: Clouds, ec2: CatalogEc2) -> None:
    first = refreshed(clouds, a_tier(machine=STOCK))
    ec2.parameters[DEBIAN] = NEWER_AMI
    assert refreshed(clouds, a_tier(machine=STOCK, zones=ZONES, maxNodes=3), first).image == AMI
    tagged = a_tier(machine={**STOCK, "tags": {"image": "2"}})
    ec2.errors["GetParameter"] = denied("GetParameter")
    failed = refreshed(clouds, tagged, first)
    assert (failed.image, obstacle_of(tagged, failed)) == (AMI, None)
    assert refreshed(clouds, a_tier(machine={**STOCK, "architecture": "arm64"}), first).image == ""
    assert refreshed(clouds, a_tier(machine=STOCK, region="eu-west-1"), first).image == ""
    ec2.errors.clear()
    assert refreshed(clouds, tagged, failed).image == NEWER_AMI


def test_an_image_parameter_is_followed_and_its_value_is_never_quoted(clouds: Clouds, ec2: CatalogEc2) -> None:
    tier = a_tier(machine={"image": "resolve:ssm:/images/fleet"})
    ec2.parameters["/images/fleet"] = "hunter2"
    broken = refreshed(clouds, tier)
    assert (broken.image, obstacle_of(tier, broken)) == ("", None)
    assert problems_of(tier, broken) == (
        "ssm:GetParameter /images/fleet: the value is not an image ID; EC2 resolves the parameter at each launch",
    )
    ec2.parameters["/images/fleet"] = AMI
    first = refreshed(clouds, tier, broken)
    ec2.parameters["/images/fleet"] = NEWER_AMI
    assert (first.image, refreshed(clouds, tier, first).image) == (AMI, NEWER_AMI)


@pytest.mark.parametrize(
    ("action", "part"),
    [
        ("DescribeInstanceTypes", "types"),
        ("DescribeInstanceTypeOfferings", "zones"),
        ("GetProducts", "prices"),
        ("DescribeSubnets", "subnets"),
    ],
)
def test_a_failed_call_retains_its_cached_data_while_the_rest_is_updated(
    clouds: Clouds, ec2: CatalogEc2, action: str, part: str
) -> None:
    tier = a_tier("m6i.large", machine={"image": AMI, "subnets": [ec2.subnet_in(ZONES[0])]})
    first = refreshed(clouds, tier)
    ec2.errors[action] = denied(action)
    ec2.prices["m6i.large"] = 0.2
    second = refreshed(clouds, tier, first)
    assert (list(second.problems), action in second.problems[part]) == ([part], True)
    assert prices(tier, second) == {"m6i.large": 0.096 if part == "prices" else 0.2}
    assert (second.types[0].zones, second.subnet_zones) == (ZONES, first.subnet_zones)


def test_an_on_demand_price_is_not_carried_over_to_a_spot_tier(clouds: Clouds, ec2: CatalogEc2) -> None:
    first = refreshed(clouds, a_tier("m6i.large"))
    ec2.errors["DescribeSpotPriceHistory"] = denied("DescribeSpotPriceHistory")
    spot = a_tier("m6i.large", launchMode="spot")
    problem = f"it has no instance types: ec2:DescribeSpotPriceHistory: {UNAUTHORIZED}."
    assert obstacle_of(spot, refreshed(clouds, spot, first)) == problem


def test_a_missing_subnet_does_not_hide_the_others(clouds: Clouds, ec2: CatalogEc2) -> None:
    subnet = ec2.subnet_in(ZONES[0])
    catalog = refreshed(clouds, a_tier(machine={"image": AMI, "subnets": ["subnet-0bad", subnet]}))
    assert catalog.subnet_zones == {subnet: ZONES[0]}
    assert catalog.problems == {"subnets": "eu-central-1 has no subnet subnet-0bad"}


@pytest.mark.parametrize("body", [b"<html>", b'{"PriceList": ["[]"]}', b'{"PriceList": ["{"]}'])
def test_a_malformed_price_list_affects_only_prices(clouds: Clouds, ec2: CatalogEc2, body: bytes) -> None:
    ec2.errors["GetProducts"] = Reply(200, body, {})
    catalog = refreshed(clouds, a_tier("m6i.large"))
    assert (list(catalog.problems), len(catalog.types)) == (["prices"], 1)


def test_oci_shapes_are_launched_at_declared_prices(clouds: Clouds, oci: CatalogOci) -> None:
    declared = {"VM.Standard2.2": 0.13, "VM.GPU.A10.1": 2, "VM.Standard.E4.Flex": 0.05}
    tier = a_tier("VM.*", "*.Flex", "BM.*", kind="oci", zones=["AD-1", "AD-2"], prices=declared)
    catalog = refreshed(clouds, tier)
    assert [
        (shape.instance_type, shape.total_capacity, shape.memory_mib, shape.gpus, shape.price_per_hour)
        for shape in shapes_of(tier, catalog)
    ] == [("VM.Standard2.2", 4, 28416, (), 0.13), ("VM.GPU.A10.1", 30, 227328, (GpuShape(model="A10", count=1),), 2)]
    assert [offering.zones for offering in catalog.types] == [("AD-1",), ("AD-2",), ("AD-1", "AD-2"), ("AD-1",)]
    assert (catalog.types[0].architecture, catalog.types[0].shape.total_capacity) == ("arm64", 160)
    assert [problem.rpartition(": ")[2] for problem in problems_of(tier, catalog)] == [
        "VM.Standard.E4.Flex has a flexible size; declare it in candidateInstanceTypes",
        "BM.Standard.A1.160 is arm64, which does not match the tier's machine.architecture",
    ]


def test_oci_reports_which_declared_shapes_are_flexible(clouds: Clouds, oci: CatalogOci) -> None:
    names = ("VM.GPU.A10.1", "VM.Standard.E4.Flex")
    shapes = [{"instanceType": name, "totalCapacity": 30, "totalCores": 30} for name in names]
    tier = a_tier(kind="oci", zones=["AD-1"], candidateInstanceTypes=shapes)
    catalog = refreshed(clouds, tier)
    assert [(offering.flexible, offering.zones) for offering in catalog.types] == [(False, None), (True, None)]
    oci.errors["GET shapes"] = oci_error(404, "NotAuthorizedOrNotFound", "Not found.")
    failed = refreshed(clouds, tier)
    assert (shapes_of(tier, failed), obstacle_of(tier, failed)) == (tier.candidate_instance_types, None)
    assert problems_of(tier, failed) == (
        "ListShapes: NotAuthorizedOrNotFound: Not found; the declared types are still launched",
    )


@pytest.mark.parametrize(("architecture", "image"), [("x86_64", "ocid1.image.oc1..2"), ("arm64", "ocid1.image.oc1..3")])
def test_oci_resolves_the_newest_full_platform_image(
    clouds: Clouds, oci: CatalogOci, architecture: str, image: str
) -> None:
    machine = {**STOCK, "stockImage": "ubuntu-24.04", "architecture": architecture}
    assert refreshed(clouds, a_tier(kind="oci", machine=machine)).image == image
