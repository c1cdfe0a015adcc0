"""Validation errors and warnings for a tier's launch settings."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.kinds.launch_rules import launch_warnings
from rmctl.resources.kinds.manifest_rules import new_value_errors
from rmctl.resources.kinds.pool import PoolSpec

FLEX = {"instanceType": "VM.Standard.E4.Flex", "totalCapacity": 2, "totalCores": 1, "memoryMiB": 15_000}
FIXED = {**FLEX, "instanceType": "VM.Standard2.1"}
TEMPLATE = {"id": "lt-0123456789abcdef0", "version": 3}
RESERVED = {"launchMode": "reserved"}
AWS_ONLY = "is supported only on aws; on oci,"


def pool(kind: str, fields: dict[str, Any], **machine: Any) -> PoolSpec:
    tier = {"name": "cloud", "kind": kind, "scaleOut": "elastic", "zones": ["a"], "candidateInstanceTypes": [FLEX]}
    return PoolSpec.model_validate(
        {"tiers": [{**tier, **fields, "machine": {"image": "i", "subnets": ["s"], **machine}}]}
    )


def volume(**fields: Any) -> dict[str, Any]:
    return {"rootVolume": {"sizeGiB": 100, **fields}}


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (
            pool("aws", {}, launchTemplate={**TEMPLATE, "id": "workers"}),
            'machine.launchTemplate.id: expected an ID such as lt-0123456789abcdef0, got "workers"',
        ),
        (
            pool("aws", RESERVED, capacityReservation="gpus"),
            (
                "machine.capacityReservation: expected an ID such as cr-0123456789abcdef0, or the ARN of a resource "
                'group, got "gpus"'
            ),
        ),
        (
            pool("oci", RESERVED, capacityReservation="cr-01"),
            'machine.capacityReservation: expected an OCID such as ocid1.capacityreservation.oc1.…, got "cr-01"',
        ),
        (
            pool("aws", {"launchMode": "spot"}, capacityReservation="cr-01"),
            'machine.capacityReservation: "cr-01" requires launchMode: reserved, but the tier has spot',
        ),
        (
            pool("aws", {}, tags={"team": "x" * 257}),
            'machine.tags: the value of "team" has 257 characters; aws allows at most 256',
        ),
        (
            pool("aws", volume(sizeGiB=2000, type="standard")),
            "rootVolume.sizeGiB: must be between 1 and 1024 for standard, got 2000",
        ),
        (pool("aws", volume(iops=100)), "rootVolume.iops: must be between 3000 and 80000 for gp3, got 100"),
        (pool("aws", volume(type="io2")), "rootVolume.iops: required for io2: 100 to 256000"),
        (
            pool("aws", volume(type="gp2", iops=300)),
            "rootVolume.iops: got 300, but only gp3, io2, io1 support provisioned IOPS, not gp2",
        ),
        (pool("oci", volume(sizeGiB=20)), "rootVolume.sizeGiB: must be between 50 and 32768 for oci, got 20"),
        (pool("oci", volume(type="gp3")), f'rootVolume.type: "gp3" {AWS_ONLY} set only sizeGiB'),
        (pool("oci", volume(iops=3000)), f"rootVolume.iops: 3000 {AWS_ONLY} set only sizeGiB"),
        (
            pool("oci", {}, launchTemplate=TEMPLATE),
            f'machine.launchTemplate: "lt-0123456789abcdef0" {AWS_ONLY} use the other fields of machine',
        ),
        (
            pool("oci", {}, instanceProfile="worker"),
            f'machine.instanceProfile: "worker" {AWS_ONLY} grant access through a dynamic group',
        ),
        (
            pool("oci", {}, image="resolve:ssm:/a"),
            f'machine.image: "resolve:ssm:/a" {AWS_ONLY} use the OCID of an image',
        ),
        (
            pool("oci", {"candidateInstanceTypes": [FLEX, {**FLEX, "pricePerHour": 1}]}),
            'candidateInstanceTypes[1].instanceType: duplicate instance type "VM.Standard.E4.Flex"',
        ),
        (
            pool("oci", {"candidateInstanceTypes": [FIXED, {**FIXED, "totalCapacity": 4}]}),
            'candidateInstanceTypes[1].instanceType: duplicate instance type "VM.Standard2.1"',
        ),
    ],
)
def test_a_setting_invalid_for_the_provider_is_rejected_unless_already_stored(spec: PoolSpec, message: str) -> None:
    assert [str(error) for error in new_value_errors(spec)] == [f"spec.tiers[0].{message}"]
    assert new_value_errors(spec, spec) == []


@pytest.mark.parametrize(
    "spec",
    [
        pool("aws", volume(type="io2"), launchTemplate=TEMPLATE, image=None),
        pool("aws", RESERVED | volume(iops=3000), capacityReservation="cr-01", image="resolve:ssm:/a"),
        pool("aws", RESERVED, capacityReservation="arn:aws:resource-groups:eu-central-1:123456789012:group/workers"),
        pool("oci", RESERVED | volume(sizeGiB=50), capacityReservation="ocid1.capacityreservation.oc1..a"),
        pool("oci", {"candidateInstanceTypes": [FLEX, {**FLEX, "memoryMiB": 30_000}, {**FIXED, "memoryMiB": 70_000}]}),
    ],
)
def test_valid_settings_get_neither_an_error_nor_a_warning(spec: PoolSpec) -> None:
    assert (new_value_errors(spec), list(launch_warnings(spec))) == ([], [])


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        (
            pool("aws", RESERVED),
            (
                'machine.capacityReservation: not set, so tier "cloud" launches on-demand instances despite '
                "launchMode: reserved; specify the reservation to launch into"
            ),
        ),
        (
            pool("oci", {"zones": []}),
            'zones: not set, so every launch of tier "cloud" fails; oci requires an availability domain',
        ),
        (
            pool("oci", {}, subnets=[]),
            'machine.subnets: not set, so every launch of tier "cloud" fails; oci requires a subnet',
        ),
        (
            pool("oci", {"candidateInstanceTypes": [{**FLEX, "memoryMiB": 65_536}]}),
            (
                "candidateInstanceTypes[0].memoryMiB: 65536 MiB may exceed the instance's memory (oci allows at most "
                "64 GB with 2 vCPU, part of which the kernel uses); lower it, or raise totalCapacity"
            ),
        ),
    ],
)
def test_a_setting_that_earlier_releases_accepted_gets_a_warning(spec: PoolSpec, warning: str) -> None:
    assert (new_value_errors(spec), list(launch_warnings(spec))) == ([], [f"spec.tiers[0].{warning}"])
