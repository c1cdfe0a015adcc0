"""Backoff after a failed launch: its scope and duration."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.cloud.instance_description import planned_devices
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.kinds.node import backoff, launch
from rmctl.controllers.kinds.node.backoff import LaunchFailure
from rmctl.resources.devices import Device
from rmctl.resources.kinds.node import MachineStatus, Node, NodeStatus
from rmctl.resources.kinds.pool import GpuShape, PoolSpec
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.machine import LaunchBackoff
from tests.support.controllers_node import NOW, a_node

EC2 = {"m6i.large": 2, "m6i.xlarge": 4, "c6i.xlarge": 4, "i4i.2xlarge": 8, "inf2.xlarge": 4, "g5.xlarge": 4}
OCI = {"VM.Standard2.1": 2, "VM.Standard2.2": 4, "VM.Standard2.4": 8, "VM.Standard.E4.Flex": 8}


def a_pool(*names: str, kind: str = "aws") -> PoolSpec:
    sizes = EC2 if kind == "aws" else OCI
    types = [{"instanceType": name, "totalCapacity": vcpus, "totalCores": vcpus} for name, vcpus in sizes.items()]
    machine = {"image": "image", **({"subnets": ["net"]} if kind == "oci" else {})}
    tier = {"kind": kind, "scaleOut": "elastic", "zones": ["a", "b"], "candidateInstanceTypes": types}
    return PoolSpec.model_validate({"tiers": [{"name": name, "machine": machine, **tier} for name in names]})


def launched(pool: PoolSpec, tier: str = "one") -> Node:
    instance_type = pool.tiers[0].candidate_instance_types[1].instance_type
    node = a_node(provider=pool.tiers[0].kind, tier=tier, instanceType=instance_type, zone="a")
    return replace(node, status=NodeStatus(machine=MachineStatus(ordered_at=NOW, unreachable_since=NOW)))


def backoffs(entries: tuple[LaunchBackoff, ...], now: float = NOW) -> list[tuple[str, str, str, float]]:
    return [(entry.tier, entry.instance_type, entry.place, entry.until - now) for entry in entries]


def fail(
    pool: PoolSpec, code: str, seconds: float = 0, *known: LaunchBackoff, tier: str = "one"
) -> tuple[LaunchBackoff, ...]:
    failure = LaunchFailure(code, "provider message", "", accepted=code == "BOOT_TIMEOUT")
    return backoff.after_launch_failure(
        failure, seconds, launched(pool, tier), pool, Supply(launch_backoffs=known), NOW
    )


@pytest.mark.parametrize(
    ("kind", "code", "types", "place", "seconds"),
    [
        ("aws", "NO_CAPACITY", ["m6i.xlarge"], "a", 180),
        ("aws", "TERMINATED", ["m6i.xlarge"], "a", 180),
        ("aws", "INVALID", ["m6i.xlarge"], "a", 300),
        ("aws", "NOT_OFFERED", ["m6i.xlarge"], "a", 21_600),
        ("aws", "SUBNET_FULL", [""], "a", 180),
        ("oci", "SUBNET_FULL", [""], "", 180),
        ("aws", "QUOTA", ["m6i.xlarge", "c6i.xlarge", "i4i.2xlarge"], "", 600),
        ("oci", "QUOTA", ["VM.Standard2.2", "VM.Standard2.4"], "a", 600),
        ("aws", "CREDENTIALS", [""], "", 300),
        ("aws", "UNREACHABLE", [""], "", 180),
    ],
)
def test_backoff_scope_and_duration_depend_on_the_error(
    kind: str, code: str, types: list[str], place: str, seconds: int
) -> None:
    assert backoffs(fail(a_pool("one", "two", kind=kind), code)) == [("one", name, place, seconds) for name in types]


def test_backoff_lasts_long_enough_to_try_the_other_options() -> None:
    assert backoffs(fail(a_pool("one"), "NO_CAPACITY", 10)) == [("one", "m6i.xlarge", "a", 180 + 11 * 10)]
    assert backoffs(fail(a_pool("one"), "BOOT_TIMEOUT", 600)) == [("one", "", "a", 300 + 600)]


def test_a_tier_is_skipped_once_its_failures_add_up_and_again_at_each_later_failure() -> None:
    pool = a_pool("one", "two")
    earlier = LaunchBackoff("local", "one", "m6i.large", "a", NOW + 100, "none left", "NO_CAPACITY", wasted_seconds=110)
    assert [entry.code for entry in fail(pool, "NO_CAPACITY", 9, earlier)] == ["NO_CAPACITY"]
    skipped, _ = fail(pool, "NO_CAPACITY", 10, earlier)
    assert skipped == LaunchBackoff(
        "local", "one", "", "", NOW + 12, "later tiers are tried first: none left", "SKIPPED"
    )
    assert fail(pool, "NO_CAPACITY", 100, replace(earlier, wasted_seconds=120), tier="two")[:-1] == (skipped,)


@pytest.mark.parametrize(
    ("tiers", "first_wasted", "skips"),
    [
        (("one", "two"), 120, {}),
        (("one", "two"), 1200, {"one": 12}),
        (("one", "two", "three"), 120, {"one": 12, "two": 12}),
        (("one", "two", "three"), 1200, {"one": 24, "two": 12}),
    ],
)
def test_tier_that_has_wasted_less_time_is_tried_next(
    tiers: tuple[str, ...], first_wasted: int, skips: dict[str, int]
) -> None:
    earlier = LaunchBackoff("local", "one", "m6i.large", "a", NOW + 100, "", "TERMINATED", wasted_seconds=first_wasted)
    entries = fail(a_pool(*tiers), "BOOT_TIMEOUT", 600, earlier, tier="two")
    assert {entry.tier: entry.until - NOW for entry in entries if entry.code == "SKIPPED"} == skips


def test_a_failure_never_shortens_a_backoff() -> None:
    refused = LaunchBackoff("local", "one", "", "", NOW + 290, "bad key", "CREDENTIALS")
    assert fail(a_pool("one", "two"), "UNREACHABLE", 200, refused) == ()


@pytest.mark.parametrize(
    ("effect", "age", "codes", "withdrawn"),
    [
        ({"code": "LATER", "attempts": 6, "started_at": NOW + 59}, 59, [], False),
        ({"code": "LATER", "attempts": 6, "started_at": NOW + 60}, 60, ["UNREACHABLE"], True),
        ({"code": "UNKNOWN", "attempts": 2, "started_at": NOW}, 599, [], False),  # its retry is in a backlog
        ({"code": "UNKNOWN", "attempts": 2, "started_at": NOW}, 600, ["UNREACHABLE"], True),
        ({"code": "THROTTLED", "attempts": 9}, 599, [], False),
        ({"code": "THROTTLED", "attempts": 9}, 600, ["THROTTLED"], True),
        ({"code": "NO_CAPACITY", "attempts": 2}, 0, ["NO_CAPACITY"], True),
        ({"attempts": 0}, 600, [], True),  # the server is paused
    ],
)
def test_pending_launch_is_abandoned_after_its_timeout(
    effect: dict[str, Any], age: int, codes: list[str], withdrawn: bool
) -> None:
    pool = a_pool("one")
    node = launched(pool)
    record = EffectRecord("n", "run/1", node.ref, "RunMachine", "aws", node.name, 1, "", {}, "pending", 0, NOW)
    view = launch.LaunchView(pool, replace(record, **effect), has_allocations=True)
    result = launch.assess(node, view, NOW + age)
    assert [entry.code for entry in result.backoffs] == codes
    assert (result.cancel, bool(result.status.problem)) == (("run/1",) * withdrawn, withdrawn)
    again = launch.assess(replace(node, status=NodeStatus(machine=result.status)), view, NOW + age)
    assert again.backoffs == ()


@pytest.mark.parametrize(
    ("vram", "link", "parent", "reason"),
    [
        ("80", "NV18", None, None),
        ("40", "NV18", None, "GPUs with 40 GiB, but its type declares vramGiB 80"),
        ("80", "PHB", None, "GPUs without NVLink, but its type declares nvlink"),
        ("10", "PHB", "GPU-0", None),
    ],
)
def test_a_type_with_overstated_gpus_is_avoided(vram: str, link: str, parent: str | None, reason: str | None) -> None:
    pool = a_pool("one")
    gpus = (GpuShape(model="A100", count=2, vram_gib=80, nvlink=True),)
    planned = planned_devices(pool.tiers[0].candidate_instance_types[1].model_copy(update={"gpus": gpus}))
    reported = [
        Device(name, "gpu", {"vramGiB": vram}, parent=parent, links={other: link}) for name, other in ("ab", "ba")
    ]
    node = launched(pool)
    entries = backoff.after_missing_gpus(node, planned, reported, pool, Supply(), NOW)
    expected = [("m6i.xlarge", f"{node.name} reported {reason}")] if reason else []
    assert [(entry.instance_type, entry.reason) for entry in entries] == expected


@pytest.mark.parametrize(
    ("mode", "avoided"),
    [("spot", ["p5.4xlarge", "p5en.48xlarge"]), ("on-demand", ["p5.4xlarge", "p4d.24xlarge", "p5en.48xlarge"])],
)
def test_p5_types_have_their_own_spot_quota(mode: str, avoided: list[str]) -> None:
    sizes = {"p4d.24xlarge": 96, "p5.4xlarge": 16, "p5en.48xlarge": 192}
    types = [{"instanceType": name, "totalCapacity": vcpus, "totalCores": vcpus} for name, vcpus in sizes.items()]
    tier = {"name": "one", "kind": "aws", "scaleOut": "elastic", "launchMode": mode, "candidateInstanceTypes": types}
    assert [entry.instance_type for entry in fail(PoolSpec.model_validate({"tiers": [tier]}), "QUOTA")] == avoided
