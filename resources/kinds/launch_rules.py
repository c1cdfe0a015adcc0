"""Validation of a tier's launch settings against the values and fields that each provider supports."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator, Mapping
from types import MappingProxyType

from rmctl.resources.kinds.cloud_traits import SSM_PREFIX, is_provider_file, traits_of
from rmctl.resources.kinds.oci_shapes import flexible_size, is_flexible
from rmctl.resources.kinds.pool import InstanceShape, Machine, PoolSpec, RootVolume, Tier
from rmctl.resources.model import SpecFinding
from rmctl.resources.quoting import quoted

EBS_SIZES_GIB: Mapping[str, tuple[int, int]] = MappingProxyType(
    {"gp3": (1, 65_536), "gp2": (1, 16_384), "io2": (4, 65_536), "io1": (4, 16_384), "standard": (1, 1024)}
)
"""The size range for each bootable EBS volume type."""
EBS_IOPS: Mapping[str, tuple[int, int]] = MappingProxyType(
    {"gp3": (3000, 80_000), "io2": (100, 256_000), "io1": (100, 64_000)}
)
OCI_SIZES_GIB = (50, 32_768)
AWS_MAX_TAG_KEY, AWS_MAX_TAG_VALUE = 127, 256
TEMPLATE_ID = re.compile(r"lt-[0-9a-f]+")


def launch_findings(tier: Tier) -> Iterator[SpecFinding]:
    """Yield the launch settings that are invalid in a new manifest."""
    machine = tier.machine or Machine()
    if tier.kind == "aws":
        yield from _aws(machine, tier.root_volume)
    elif tier.kind == "oci":
        yield from _oci(machine, tier.root_volume)
    elif is_provider_file(tier.kind):
        yield from _provider_file(tier, machine)
    yield from _reservation(tier, machine.capacity_reservation)


def launch_warnings(spec: PoolSpec) -> Iterator[str]:
    """Yield warnings for settings that are accepted for backward compatibility but do not work as expected."""
    for index, tier in enumerate(spec.tiers):
        if tier.machine is not None:
            yield from (f"spec.tiers[{index}].{warning}" for warning in _warnings(tier, tier.machine))


def size_key(tier: Tier, shape: InstanceShape) -> Hashable:
    """Return the key used to detect duplicate instance types: the name, plus the size for a flexible OCI shape."""
    if traits_of(tier.kind).has_flexible_shapes and is_flexible(shape.instance_type):
        return shape.instance_type, int(shape.total_capacity * 1000), shape.total_cores, shape.memory_mib
    return shape.instance_type


def _aws(machine: Machine, volume: RootVolume | None) -> Iterator[SpecFinding]:
    template = machine.launch_template
    if template is not None and not TEMPLATE_ID.fullmatch(template.id):
        message = f"expected an ID such as lt-0123456789abcdef0, got {quoted(template.id)}"
        yield SpecFinding("machine.launchTemplate.id", template.id, message)
    for key, value in machine.tags.items():
        for part, text, limit in (("key", key, AWS_MAX_TAG_KEY), ("value", value, AWS_MAX_TAG_VALUE)):
            if len(text) > limit:
                message = f"the {part} of {quoted(key)} has {len(text)} characters; aws allows at most {limit}"
                yield SpecFinding("machine.tags", text, message)
    if volume is not None:
        yield from _ebs_volume(volume, has_template=template is not None)


def _ebs_volume(volume: RootVolume, *, has_template: bool) -> Iterator[SpecFinding]:
    if volume.type not in EBS_SIZES_GIB:
        yield SpecFinding(
            "rootVolume.type", volume.type, f"{quoted(volume.type)} is not one of {', '.join(EBS_SIZES_GIB)}"
        )
        return
    yield from _range("rootVolume.sizeGiB", volume.size_gib, EBS_SIZES_GIB[volume.type], volume.type)
    if volume.iops is not None and volume.type in EBS_IOPS:
        yield from _range("rootVolume.iops", volume.iops, EBS_IOPS[volume.type], volume.type)
    elif volume.iops is not None:
        message = f"got {volume.iops}, but only {', '.join(EBS_IOPS)} support provisioned IOPS, not {volume.type}"
        yield SpecFinding("rootVolume.iops", volume.iops, message)
    elif volume.type in ("io1", "io2") and not has_template:
        low, high = EBS_IOPS[volume.type]
        yield SpecFinding("rootVolume.iops", None, f"required for {volume.type}: {low} to {high}", missing=True)


def _oci(machine: Machine, volume: RootVolume | None) -> Iterator[SpecFinding]:
    if machine.launch_template is not None:
        yield _aws_only("machine.launchTemplate", machine.launch_template.id, "use the other fields of machine")
    if machine.instance_profile is not None:
        yield _aws_only("machine.instanceProfile", machine.instance_profile, "grant access through a dynamic group")
    if machine.image is not None and machine.image.startswith(SSM_PREFIX):
        yield _aws_only("machine.image", machine.image, "use the OCID of an image")
    if volume is None:
        return
    yield from _range("rootVolume.sizeGiB", volume.size_gib, OCI_SIZES_GIB, "oci")
    if "type" in volume.model_fields_set:
        yield _aws_only("rootVolume.type", volume.type, "set only sizeGiB")
    if volume.iops is not None:
        yield _aws_only("rootVolume.iops", volume.iops, "set only sizeGiB")


def _provider_file(tier: Tier, machine: Machine) -> Iterator[SpecFinding]:
    """Refuse the settings that a provider file never receives."""
    volume = tier.root_volume or RootVolume(size_gib=1)
    in_options = "pass it in the provider's options"
    for field, value, hint in (
        ("instanceTypes", next(iter(tier.instance_types), None), "declare the types in candidateInstanceTypes"),
        ("launchMode", "reserved" if tier.launch_mode == "reserved" else None, "use on-demand or spot"),
        ("rootVolume.type", volume.type if "type" in volume.model_fields_set else None, "set only sizeGiB"),
        ("rootVolume.iops", volume.iops, "set only sizeGiB"),
        ("machine.stockImage", machine.stock_image, "set machine.image, and machine.install: {url: server}"),
        ("machine.subnets[1]", next(iter(machine.subnets[1:]), None), "use one subnet per tier"),
        ("machine.launchTemplate", machine.launch_template and machine.launch_template.id, in_options),
        ("machine.instanceProfile", machine.instance_profile, in_options),
        ("machine.capacityReservation", machine.capacity_reservation, in_options),
    ):
        if value is not None:
            yield SpecFinding(field, value, f"{quoted(value)} is not supported by the provider {tier.kind}; {hint}")


def _reservation(tier: Tier, reservation: str | None) -> Iterator[SpecFinding]:
    field, id_format = "machine.capacityReservation", traits_of(tier.kind).reservation_id
    if reservation is None or id_format is None:
        return
    pattern, expected = id_format
    if not pattern.fullmatch(reservation):
        yield SpecFinding(field, reservation, f"expected {expected}, got {quoted(reservation)}")
    elif tier.launch_mode != "reserved":
        message = f"{quoted(reservation)} requires launchMode: reserved, but the tier has {tier.launch_mode}"
        yield SpecFinding(field, reservation, message)


def _warnings(tier: Tier, machine: Machine) -> Iterator[str]:
    name = quoted(tier.name)
    if tier.launch_mode == "reserved" and machine.capacity_reservation is None:
        outcome = f"tier {name} launches on-demand instances despite launchMode: reserved"
        yield f"machine.capacityReservation: not set, so {outcome}; specify the reservation to launch into"
    if tier.kind != "oci":
        return
    for field, values, needed in (
        ("zones", tier.zones, "an availability domain"),
        ("machine.subnets", machine.subnets, "a subnet"),
    ):
        if not values:
            yield f"{field}: not set, so every launch of tier {name} fails; oci requires {needed}"
    for index, shape in enumerate(tier.candidate_instance_types):
        size = flexible_size(shape)
        if is_flexible(shape.instance_type) and size.capped:
            limit = f"oci allows at most {size.memory_gb} GB with {size.vcpus} vCPU, part of which the kernel uses"
            field = f"candidateInstanceTypes[{index}].memoryMiB"
            problem = f"{shape.memory_mib} MiB may exceed the instance's memory ({limit})"
            yield f"{field}: {problem}; lower it, or raise totalCapacity"


def _range(field: str, value: int, limits: tuple[int, int], subject: str) -> Iterator[SpecFinding]:
    low, high = limits
    if not low <= value <= high:
        yield SpecFinding(field, value, f"must be between {low} and {high} for {subject}, got {value}")


def _aws_only(field: str, value: str | int, hint: str) -> SpecFinding:
    return SpecFinding(field, value, f"{quoted(value)} is supported only on aws; on oci, {hint}")
