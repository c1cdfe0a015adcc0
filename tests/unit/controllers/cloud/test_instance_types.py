"""Instance type selection from a tier's catalog: filtering, ordering, and the explanation when no type fits."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.cloud.instance_types import empty_patterns, shapes_of
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.providers.machines.catalog_source import offering_of
from rmctl.controllers.scheduling.placement_requests import policy_of, request_for
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.placement import FleetView, Provision, place
from rmctl.placement.explain.explanation import launch_blocked_clause
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.pool import GpuShape, PoolSpec, Tier
from rmctl.resources.names import Ref
from rmctl.resources.records.machine import LaunchBackoff
from rmctl.resources.tier_catalog import CatalogQuery, Offering, TierCatalog
from tests.support.builders import a_job_spec

STOCK = {"stockImage": "debian-12", "install": {"url": "https://example.com/rmctl.whl", "sha256": "0" * 64}}
CHEAP_GPU = 0.01


def offered(name: str, vcpus: int, price: float | None, gpus: int = 0, **fields: Any) -> Offering:
    gpu_shapes = [GpuShape(model="T4", count=gpus)] if gpus else []
    plain = offering_of(
        name, vcpus=vcpus, memory_mib=vcpus * 4096, gpus=gpu_shapes, architecture="x86_64", flexible=False
    )
    return plain.model_copy(update={"shape": plain.shape.model_copy(update={"price_per_hour": price}), **fields})


CATALOG = TierCatalog(
    query=CatalogQuery(provider="aws", region="eu-central-1"),
    image="ami-1",
    types=(
        offered("c.large", 2, 0.08),
        offered("far.large", 2, 0.01, zones=("c",)),
        offered("g.large", 4, CHEAP_GPU, gpus=1),
        offered("m.large", 2, 0.1),
        offered("m.unpriced", 2, None),
        offered("m.xlarge", 4, 0.2),
        offered("mg.large", 2, 0.05, architecture="arm64"),
        *(offered(f"x.{size}", size, size / 10) for size in range(8, 48)),
    ),
)


def a_tier(*patterns: str, **fields: Any) -> Tier:
    common = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "zones": ["a"], "machine": {"image": "ami-1"}}
    return Tier.model_validate({**common, "instanceTypes": patterns, **fields})


def names(tier: Tier) -> list[str]:
    return [shape.instance_type for shape in shapes_of(tier, CATALOG)]


def launched(tier: Tier, *launch_backoffs: LaunchBackoff, budget: float | None = None, **requirements: Any) -> str:
    """The instance type launched for a job, or the reason why none is."""
    pool = PoolSpec.model_validate({"tiers": [tier], "limits": {"spendPerHour": budget}})
    policy = policy_of(pool, Scheduling(clouds=frozenset({"aws"})), supply=Supply({"cloud": CATALOG}, launch_backoffs))
    fleet, spec = FleetView(), JobSpec.model_validate(a_job_spec(requirements=requirements))
    request = request_for(Ref("job", "b.primary.web", "default"), spec, (), fleet)
    result = place(request, fleet, policy).outcome
    if isinstance(result, Provision):
        return result.shape.instance_type
    return launch_blocked_clause(request, fleet, policy).partition(": ")[2]


def test_only_priced_types_of_the_tiers_architecture_and_zones_are_selected_cheapest_first() -> None:
    assert names(a_tier("m*", "c.*", "far.*")) == ["c.large", "m.large", "m.xlarge"]
    assert names(a_tier("m*", machine={"image": "ami-1", "architecture": "arm64"})) == ["mg.large"]


def test_choose_first_tries_the_declared_types_and_then_each_pattern() -> None:
    declared = [{"instanceType": "own", "totalCapacity": 64, "totalCores": 64, "pricePerHour": 9}]
    tier = a_tier("m.*", "*.large", choose="first", candidateInstanceTypes=declared)
    assert names(tier) == ["own", "m.large", "m.xlarge", "g.large", "c.large"]


def test_declared_sizes_and_prices_override_the_catalog() -> None:
    declared = [
        {"instanceType": "m.large", "totalCapacity": 1, "totalCores": 1, "pricePerHour": 0.5},
        {"instanceType": "m.xlarge", "totalCapacity": 3, "totalCores": 3},
    ]
    tier = a_tier("m.*", "c.*", candidateInstanceTypes=declared, prices={"m.unpriced": 0.3, "c.large": 0.4})
    assert [
        (shape.instance_type, shape.total_capacity, shape.price_per_hour) for shape in shapes_of(tier, CATALOG)
    ] == [
        ("m.xlarge", 3, 0.2),
        ("m.unpriced", 2, 0.3),
        ("c.large", 2, 0.4),
        ("m.large", 1, 0.5),
    ]


@pytest.mark.parametrize(("memory", "instance_type"), [(7577, "m.large"), (7578, "m.xlarge")])
def test_only_usable_memory_counts_when_selecting_a_type(memory: int, instance_type: str) -> None:
    assert launched(a_tier("m.*"), requiredMemoryMiB=memory) == instance_type


def test_a_discovered_gpu_type_is_launched_only_for_a_job_with_gpus() -> None:
    tier = a_tier("g.*", "m.*")
    assert (launched(tier), launched(tier, devices=[{"class": "gpu", "count": 1}])) == ("m.large", "g.large")
    assert launched(a_tier("g.*")) == "g.large is launched only for jobs with GPUs"
    declared = CATALOG.types[2].shape
    assert launched(a_tier("m.*", candidateInstanceTypes=[declared])) == "g.large"


@pytest.mark.parametrize(
    ("tier", "explanation"),
    [
        (a_tier("z.*"), '"z.*" matches no aws instance type in eu-central-1'),
        (a_tier("m"), '"m" matches no aws instance type in eu-central-1; for a whole family, write "m.*"'),
        (
            a_tier("far.*"),
            '"far.*" matches no usable type: far.large is not offered in the tier\'s zones (a), only in c',
        ),
        (
            a_tier("g.*", machine=STOCK),
            (
                '"g.*" matches no usable type: g.large has GPUs, and a stock image has no drivers; use machine.image, '
                "or install them in machine.setup"
            ),
        ),
    ],
)
def test_a_pattern_that_selects_nothing_is_explained(tier: Tier, explanation: str) -> None:
    assert list(empty_patterns(tier, CATALOG)) == [explanation]
    assert launched(tier) == f"it has no instance types: {explanation}"


def test_forty_types_are_explained_in_one_clause() -> None:
    tier = a_tier("x.*")
    closest = "none of its 40 instance types fits (closest: an empty x.47 has 47 vCPU free, 100 needed)"
    assert launched(tier, requiredCapacity=100) == closest
    assert launched(tier, budget=0.5, requiredCapacity=10) == (
        "all 38 suitable instance types are unavailable (first choice: x.10 costs 1 per hour, "
        "and the pool is already spending 0 of its 0.5 limit)"
    )
    assert "(closest: an empty g.large " in launched(a_tier("x.*", "g.*"), devices=[{"class": "gpu", "count": 2}])


def test_the_next_cheapest_type_replaces_one_without_capacity() -> None:
    assert launched(a_tier("m.*", "c.*"), LaunchBackoff("local", "cloud", "c.large", "a", 60.0)) == "m.large"
