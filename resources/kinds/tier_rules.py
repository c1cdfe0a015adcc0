"""Validation of new tiers, which catches values that would make every launch fail or yield an invalid node name."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence

from rmctl.resources.kinds.boot_rules import boot_findings
from rmctl.resources.kinds.cloud_traits import BUILT_IN, traits_of
from rmctl.resources.kinds.job_entry import WHOLE_GPU
from rmctl.resources.kinds.launch_rules import launch_findings, size_key
from rmctl.resources.kinds.pool import Machine, Tier
from rmctl.resources.labels import SYSTEM, pair_problem
from rmctl.resources.model import SpecFinding
from rmctl.resources.names import capability_problem, label_problem
from rmctl.resources.quoting import quoted
from rmctl.resources.type_patterns import is_pattern, matches


def tier_findings(tier: Tier) -> Iterator[SpecFinding]:
    """Yield the tier's values that are invalid in a new manifest."""
    problem = label_problem(tier.name)
    if problem is not None:
        yield SpecFinding("name", tier.name, f"{problem}, got {quoted(tier.name)}")
    yield from _check_name("region", tier.region)
    yield from _check_names("zones", tier.zones)
    yield from boot_findings(tier)
    yield from _check_names("instanceTypes", tier.instance_types)
    yield from _catalog(tier)
    yield from _types(tier)
    yield from launch_findings(tier)
    if tier.machine is not None:
        yield from _machine(tier.machine, tier.kind)


def _check_names(field: str, values: Sequence[str]) -> Iterator[SpecFinding]:
    """Check a list of provider-assigned names."""
    for index, value in enumerate(values):
        yield from _check_name(f"{field}[{index}]", value)
    yield from _duplicates(field, values)


def _check_name(field: str, value: str | None) -> Iterator[SpecFinding]:
    if value is not None and (not value.isprintable() or value.split() != [value]):
        yield SpecFinding(field, value, f"expected a name without spaces, got {quoted(value)}")


def _duplicates(field: str, values: Sequence[str]) -> Iterator[SpecFinding]:
    for index in _repeat_positions(values):
        yield SpecFinding(f"{field}[{index}]", values[index], f"duplicate value {quoted(values[index])}")


def _repeat_positions(values: Iterable[Hashable]) -> Iterator[int]:
    seen = set()
    for index, value in enumerate(values):
        if value in seen:
            yield index
        seen.add(value)


def _catalog(tier: Tier) -> Iterator[SpecFinding]:
    """Check the fields that are resolved through the provider: type patterns, their prices, and stock images."""
    if tier.scale_out == "fixed":
        for field, value in (("instanceTypes", tier.instance_types), ("prices", tier.prices), ("choose", tier.choose)):
            if value:
                yield SpecFinding(
                    field, str(value), "only allowed for elastic tiers; a fixed tier does not launch instances"
                )
        return
    declared = {shape.instance_type for shape in tier.candidate_instance_types}
    for name in tier.prices:
        if name not in declared and not matches(name, tier.instance_types):
            message = f"{quoted(name)} is neither selected by instanceTypes nor in candidateInstanceTypes"
            yield SpecFinding("prices", name, message)
        elif is_pattern(name):
            yield SpecFinding("prices", name, f"expected the name of an instance type, got the pattern {quoted(name)}")
    if tier.kind in BUILT_IN and not traits_of(tier.kind).reports_prices and tier.instance_types and not tier.prices:
        message = (
            f"required with instanceTypes on {tier.kind}, which does not report prices: "
            "unpriced types are never launched"
        )
        yield SpecFinding("prices", None, message, missing=True)
    if tier.machine is not None and tier.machine.stock_image is not None:
        yield from _stock_image(tier.kind, tier.machine, tier.machine.stock_image)


def _stock_image(kind: str, machine: Machine, name: str) -> Iterator[SpecFinding]:
    field, known = "machine.stockImage", traits_of(kind).stock_images
    if known and name not in known:
        yield SpecFinding(field, name, f"{quoted(name)} is not a stock image on {kind}; use one of {', '.join(known)}")
    elif machine.image is not None:
        yield SpecFinding(field, name, f"{quoted(name)} cannot be combined with machine.image; remove one of them")


def _types(tier: Tier) -> Iterator[SpecFinding]:
    field = "candidateInstanceTypes"
    repeats = set(_repeat_positions(size_key(tier, shape) for shape in tier.candidate_instance_types))
    for index, shape in enumerate(tier.candidate_instance_types):
        path = f"{field}[{index}].instanceType"
        yield from _check_name(path, shape.instance_type)
        if index in repeats:
            yield SpecFinding(path, shape.instance_type, f"duplicate instance type {quoted(shape.instance_type)}")
        for number, name in enumerate(shape.capabilities):
            problem = None if name == WHOLE_GPU else capability_problem(name)
            if problem is not None:
                yield SpecFinding(f"{field}[{index}].capabilities[{number}]", name, f"{problem}, got {quoted(name)}")


def _machine(machine: Machine, kind: str) -> Iterator[SpecFinding]:
    yield from _check_name("machine.image", machine.image)
    yield from _check_names("machine.subnets", machine.subnets)
    yield from _check_names("machine.securityGroups", machine.security_groups)
    yield from _check_name("machine.instanceProfile", machine.instance_profile)
    for field, setting in (("allow", machine.allow), ("containersOnly", machine.containers_only)):
        if setting and not machine.containers:
            yield SpecFinding(f"machine.{field}", setting, "requires machine.containers: true")
    for key, value in machine.labels.items():
        problem = (
            f"the {SYSTEM} prefix is reserved for system labels" if key.startswith(SYSTEM) else pair_problem(key, value)
        )
        if problem is not None:
            yield SpecFinding("machine.labels", key, f"{problem}, got {quoted(f'{key}={value}')}")
    traits = traits_of(kind)
    for tag in machine.tags:
        if not tag:
            yield SpecFinding("machine.tags", tag, "keys must not be empty")
        elif (prefix := traits.reserved_tag_prefix) and tag.lower().startswith(prefix):
            message = f"{quoted(tag)} is reserved: tags that begin with {prefix} are set by {traits.tag_setter}"
            yield SpecFinding("machine.tags", tag, message, "reservedTag")
