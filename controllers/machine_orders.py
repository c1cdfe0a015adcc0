"""Makes the order for a machine: its node, and the capacity that it will have."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any

from rmctl.controllers.instance_description import describe, planned_devices, planned_shape
from rmctl.controllers.supply import Supply
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import InstanceShape, Pool, Tier
from rmctl.resources.names import label_problem
from rmctl.resources.records.machine import NewMachine


def new_machine(
    identity: str,
    pool: Pool,
    tier: Tier,
    shape: InstanceShape,
    place: str,
    supply: Supply,
    more: Mapping[str, Any] | None = None,
) -> NewMachine:
    """A machine in a place of its tier, which is a subnet or a zone, or "" for any.

    The name of the node follows from `identity`, so that a pass that is repeated orders no second one. `more` are
    fields of the node's spec.
    """
    planned = planned_shape(shape, tier.machine)
    return NewMachine(
        node=f"{_label(tier.name)}{hashlib.sha256(identity.encode()).hexdigest()[:8]}",
        pool=pool.name,
        tier=tier.name,
        spec={**_spec(pool, tier, shape, place, supply), **(more or {})},
        amounts={"vcpu": planned.capacity.capacity_milli, "cores": planned.capacity.cores, "memory": shape.memory_mib},
        devices=planned_devices(shape),
        labels=planned.labels,
        price=shape.price_per_hour,
        most=tier.max_nodes,
        spend=pool.spec.limits.spend_per_hour,
    )


def _label(tier: str) -> str:
    """The start of a node's name. A stored tier may have a name that is not a DNS label."""
    words = re.sub(r"[^a-z0-9]+", "-", tier.lower()).strip("-") if label_problem(tier) else tier
    return f"{words[:54]}-" if words else ""


def _spec(pool: Pool, tier: Tier, shape: InstanceShape, place: str, supply: Supply) -> Document:
    instance = describe(tier, shape, supply.catalog(tier))
    spec: Document = {
        "pool": pool.name,
        "tier": tier.name,
        "provider": tier.kind,
        "instanceType": shape.instance_type,
        "instance": instance.model_dump(mode="json", by_alias=True, exclude_defaults=True),
    }
    if tier.region is not None:
        spec["region"] = tier.region
    subnets = () if tier.machine is None else tier.machine.subnets
    if tier.kind == "oci" and subnets:
        spec["subnet"] = subnets[0]
    if place in tier.subnet_places:
        spec["subnet"] = place
    if zone := supply.zone_of(tier, place):
        spec["zone"] = zone
    return spec
