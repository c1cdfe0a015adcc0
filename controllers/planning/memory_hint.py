"""Tells a plan when slightly less memory would fit a cheaper type. Types offer less than their nominal size."""

from __future__ import annotations

import math
from bisect import bisect_left

from rmctl.placement import FleetView, PoolPolicy, Request, Shape, TierPolicy
from rmctl.placement.context import context_of
from rmctl.placement.provisioning import NewMachine, machine_for
from rmctl.resources.quantities import format_price
from rmctl.resources.values import changed

MAX_REDUCTION = 0.1


def suggest_less_memory(request: Request, fleet: FleetView, policy: PoolPolicy, tier: TierPolicy) -> str | None:
    """Name the largest request for which the tier would launch a cheaper type. The text follows the job's name."""
    context = context_of(request, fleet, tier)

    def shape_for(memory_mib: int) -> Shape | None:
        amounts = request.amounts._replace(memory_mib=memory_mib)
        machine = machine_for(changed(request, amounts=amounts, room=amounts), context, policy, nodes=0)
        return machine.shape if isinstance(machine, NewMachine) else None

    requested = request.amounts.memory_mib
    sizes = range(requested, math.ceil((1 - MAX_REDUCTION) * requested) - 1, -1)
    current = shape_for(requested)
    cheaper = shape_for(sizes[-1])
    if current is None or cheaper is None or current.price is None or cheaper.price is None:
        return None
    if cheaper.price >= current.price:
        return None
    size = sizes[bisect_left(sizes, True, key=lambda memory_mib: shape_for(memory_mib) is cheaper)]
    return (
        f"would fit {cheaper.instance_type} at {format_price(cheaper.price)}, "
        f"instead of {current.instance_type} at {format_price(current.price)}, with requiredMemoryMiB: {size}"
    )
