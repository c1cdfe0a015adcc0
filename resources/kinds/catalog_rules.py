"""Rules for the fields of a tier that are looked up at its provider: type patterns, their prices, and stock images."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.resources.kinds.pool import Machine, Tier
from rmctl.resources.model import Finding, quoted
from rmctl.resources.type_patterns import is_pattern, matches

STOCK_IMAGES = {"aws": ("debian-12", "debian-13", "ubuntu-24.04"), "oci": ("ubuntu-24.04",)}


def catalog_findings(tier: Tier) -> Iterator[Finding]:
    if tier.scale_out == "fixed":
        for field, value in (("instanceTypes", tier.instance_types), ("prices", tier.prices), ("choose", tier.choose)):
            if value:
                yield Finding(field, str(value), "only for elastic tiers: a fixed tier launches nothing")
        return
    declared = {shape.instance_type for shape in tier.candidate_instance_types}
    for name in tier.prices:
        if name not in declared and not matches(name, tier.instance_types):
            message = f"{quoted(name)} is neither selected by instanceTypes nor in candidateInstanceTypes"
            yield Finding("prices", name, message)
        elif is_pattern(name):
            yield Finding("prices", name, f"expected the name of an instance type, got the pattern {quoted(name)}")
    if tier.kind == "oci" and tier.instance_types and not tier.prices:
        message = "required with instanceTypes on oci, which reports no prices: a type without one is never launched"
        yield Finding("prices", None, message, missing=True)
    if tier.machine is not None and tier.machine.stock_image is not None:
        yield from _stock_image(tier.kind, tier.machine, tier.machine.stock_image)


def _stock_image(kind: str, machine: Machine, name: str) -> Iterator[Finding]:
    field, known = "machine.stockImage", STOCK_IMAGES.get(kind, ())
    if known and name not in known:
        yield Finding(field, name, f"{quoted(name)} is not a stock image of {kind}: {', '.join(known)}")
    elif machine.image is not None:
        yield Finding(field, name, f"{quoted(name)} cannot be combined with machine.image; remove one of them")
    elif machine.install is None:
        message = f"required with stockImage: {quoted(name)} does not contain rmctl"
        yield Finding("machine.install", None, message, missing=True)
