"""Sizing for OCI's flexible shapes."""

from __future__ import annotations

import math
from typing import NamedTuple

from rmctl.resources.kinds.pool import InstanceShape

FLEXIBLE_SUFFIXES = (".Flex", ".Generic")
MIN_GB_PER_OCPU, MAX_GB_PER_OCPU = 1, 64
USABLE_MEMORY_FRACTION = 0.925
MIN_MEMORY_OVERHEAD_MIB = 768
"""Oracle Linux reserves 448 MiB for a crash kernel, regardless of instance size."""


class FlexibleSize(NamedTuple):
    vcpus: int
    memory_gb: int
    """0 selects the shape's default memory."""
    capped: bool = False
    """Whether the declared memory exceeds what OCI allows for this many vCPUs."""


def is_flexible(instance_type: str, reported: bool | None = None) -> bool:
    """Return True if the shape is flexible. The name decides only if the provider has not reported it (`reported`)."""
    return instance_type.endswith(FLEXIBLE_SUFFIXES) if reported is None else reported


def flexible_size(shape: InstanceShape) -> FlexibleSize:
    """Return the smallest valid size that provides at least the declared CPU capacity and usable memory."""
    vcpus = 2 * math.ceil(shape.total_capacity / 2)  # the API accepts only multiples of 2
    if not shape.memory_mib:
        return FlexibleSize(vcpus, 0)
    ocpus = vcpus if ".A1." in shape.instance_type else vcpus // 2  # an A1 core has a single thread
    nominal_mib = max(shape.memory_mib / USABLE_MEMORY_FRACTION, shape.memory_mib + MIN_MEMORY_OVERHEAD_MIB)
    memory_gb = max(math.ceil(nominal_mib / 1024), ocpus * MIN_GB_PER_OCPU)
    max_gb = ocpus * MAX_GB_PER_OCPU
    return FlexibleSize(vcpus, min(memory_gb, max_gb), capped=memory_gb > max_gb)
