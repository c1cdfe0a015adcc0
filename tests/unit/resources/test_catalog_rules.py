"""Validation errors for a tier's instance type patterns, prices and stock image."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.kinds.manifest_rules import new_value_errors
from rmctl.resources.kinds.pool import PoolSpec

INSTALL = {"url": "https://example.com/rmctl.whl", "sha256": "0" * 64}
STOCK = {"stockImage": "debian-12", "install": INSTALL}
TIER = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "instanceTypes": ["m6i.*"], "machine": STOCK}
OCI = {"kind": "oci", "prices": {"m6i.large": 1}, "machine": {"image": "i"}}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"instanceTypes": ["m6i.*, c6i.*"]}, 'instanceTypes[0]: expected a name without spaces, got "m6i.*, c6i.*"'),
        (
            {"prices": {"m5.large": 1}},
            'prices: "m5.large" is neither selected by instanceTypes nor in candidateInstanceTypes',
        ),
        ({"prices": {"m6i.*": 1}}, 'prices: expected the name of an instance type, got the pattern "m6i.*"'),
        (
            {**OCI, "prices": {}},
            (
                "prices: required with instanceTypes on oci, which does not report prices: "
                "unpriced types are never launched"
            ),
        ),
        (
            {"scaleOut": "fixed", "machine": None},
            "instanceTypes: only allowed for elastic tiers; a fixed tier does not launch instances",
        ),
        (
            {"machine": {**STOCK, "stockImage": "debian"}},
            'machine.stockImage: "debian" is not a stock image on aws; use one of debian-12, debian-13, ubuntu-24.04',
        ),
        (
            {**OCI, "machine": STOCK},
            'machine.stockImage: "debian-12" is not a stock image on oci; use one of ubuntu-24.04',
        ),
        (
            {"machine": {**STOCK, "image": "ami-1"}},
            'machine.stockImage: "debian-12" cannot be combined with machine.image; remove one of them',
        ),
    ],
)
def test_a_tier_that_can_never_launch_is_rejected(fields: dict[str, Any], message: str) -> None:
    spec = PoolSpec.model_validate({"tiers": [{**TIER, **fields}]})
    assert list(map(str, new_value_errors(spec))) == [f"spec.tiers[0].{message}"]
