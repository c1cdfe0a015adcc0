"""Computes a node's schedulable capacity and devices."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from rmctl.controllers.fleet.changes import SetCapacity
from rmctl.resources.devices import FOREIGN_USE, WHOLE, Device
from rmctl.resources.instants import next_after
from rmctl.resources.intervals import Hold, held_at, peak
from rmctl.resources.kinds.node import Amount, Gpu, Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.pool import Health, InstanceShape, PoolSpec
from rmctl.resources.quantities import milli, scaled_down
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed

GPU = "gpu"
DEVICE_HISTORY_SECONDS = 86400.0


def amounts(
    spec: NodeSpec,
    facts: NodeFacts | None,
    allocations: Sequence[Allocation],
    now: float,
    shape: InstanceShape | None = None,
) -> dict[str, Amount]:
    """Return the amounts per resource: CPU in vCPUs, memory in MiB. The utilization cap applies only to CPU.

    `reserved` is the peak of all current and future allocations, so the remainder stays free indefinitely. `shape` is
    the type of a launched instance. It supplies the totals until the instance reports its inventory.
    """
    if facts is not None:
        inventory = facts.inventory
    elif shape is not None:
        inventory = Inventory(milli(shape.total_capacity), shape.total_cores, shape.memory_mib)
    else:
        return {}
    vcpu = scaled_down(inventory.capacity_milli, cap_of(spec, inventory))
    withdrawn = {name: 0 for allocation in allocations for name, _ in allocation.counted}
    totals = {"cores": inventory.cores, "memory": inventory.memory_mib, **withdrawn, **inventory.counted}
    holds = _holds_by_resource(allocations, now)
    return {
        "vcpu": _amount(inventory.capacity_milli, vcpu, holds["vcpu"], now, 1000),
        **{name: _amount(total, total, holds[name], now) for name, total in totals.items()},
    }


def _holds_by_resource(allocations: Sequence[Allocation], now: float) -> defaultdict[str, list[Hold]]:
    holds = defaultdict(list)
    for allocation in allocations:
        _, start, end, reservation, inside = allocation.hold(0, now)
        for name, amount in allocation.amounts.items():
            if amount:
                holds[name].append(Hold(amount, start, end, reservation, inside))
    return holds


def ledger_capacity(node: Node, facts: NodeFacts | None, devices: tuple[Device, ...] = ()) -> tuple[SetCapacity, ...]:
    """Return the total and allocatable amounts that the ledger enforces. Empty if the node never connected."""
    if facts is None:
        return ()
    inventory = facts.inventory
    vcpu = scaled_down(inventory.capacity_milli, cap_of(node.spec, inventory))
    amounts = {
        "vcpu": (inventory.capacity_milli, vcpu),
        "cores": (inventory.cores, inventory.cores),
        "memory": (inventory.memory_mib, inventory.memory_mib),
        **{name: (total, total) for name, total in inventory.counted.items()},
    }
    return (SetCapacity(node.name, node.spec.pool, amounts, devices),)


def cap_of(spec: NodeSpec, inventory: Inventory) -> float:
    """Return the spec's utilization cap, falling back to the agent's cap if that is a valid fraction, and then to 1."""
    if spec.utilization_cap is not None:
        return spec.utilization_cap
    return inventory.utilization_cap if 0 < inventory.utilization_cap <= 1 else 1.0


def _amount(total: int, cap: int, holds: Sequence[Hold], now: float, unit: int = 1) -> Amount:
    """Build an Amount. `free` is never negative, even if the node is overcommitted."""
    reserved = peak(holds, now, None)
    upcoming = reserved - held_at(holds, now)
    return Amount(
        total=total / unit,
        cap=cap / unit,
        reserved=reserved / unit,
        upcoming=upcoming / unit or None,
        free=max(cap - reserved, 0) / unit,
    )


def devices_for_placement(
    facts: NodeFacts | None, before: Sequence[Device], status: NodeStatus, pool: PoolSpec | None, now: float
) -> tuple[tuple[Device, ...], dict[str, float], float | None]:
    """Return the devices for placement, when each recovering device became healthy, and when to check again.

    `before` holds the devices as placement currently sees them. A device that was unhealthy or missing counts as
    unhealthy until it has been healthy for `deviceStableMs`. A missing device is remembered for a day.
    """
    if facts is None:
        return (), {}, None
    stable_seconds = (Health() if pool is None else pool.health).device_stable_ms / 1000
    listed_before = {device.id for device in before}
    since = {
        name: healthy_at
        for name, healthy_at in status.devices_well_since.items()
        if now - healthy_at < DEVICE_HISTORY_SECONDS
    }
    absent = {name: healthy_at for name, healthy_at in since.items() if name not in listed_before}
    unhealthy_before = {device.id for device in before if not device.healthy} | absent.keys()
    devices: list[Device] = []
    recovering: dict[str, float] = {}
    for device in facts.inventory.devices:
        if device.healthy and device.id in unhealthy_before:
            healthy_at = now if device.id in absent else since.get(device.id, now)
            if now < healthy_at + stable_seconds:
                recovering[device.id] = healthy_at
                devices.append(changed(device, healthy=False))
                continue
        devices.append(device)
    next_check = min((healthy_at + stable_seconds for healthy_at in recovering.values()), default=None)
    missing = unhealthy_before - {device.id for device in devices}
    return tuple(devices), {**{name: since.get(name, now) for name in sorted(missing)}, **recovering}, next_check


def next_booking_change(allocations: Sequence[Allocation], now: float) -> float | None:
    """Return when the next booking starts or ends, or None if there is none."""
    booked = (allocation for allocation in allocations if allocation.reservation is not None)
    return next_after(now, (at for allocation in booked for at in (allocation.starts_at, allocation.ends_at)))


def holds_by_device(allocations: Sequence[Allocation], now: float) -> dict[str, list[Hold]]:
    holds: dict[str, list[Hold]] = {}
    for allocation in allocations:
        for booking in allocation.devices:
            holds.setdefault(booking.device, []).append(allocation.hold(booking.units, now))
    return holds


def gpus(devices: Sequence[Device], allocations: Sequence[Allocation], now: float) -> tuple[Gpu, ...]:
    """Return the GPUs, each with the fraction currently in use. Future bookings are not counted."""
    claimed = holds_by_device(
        [each for each in allocations if each.owner.kind == "job" or (each.starts_at or now) <= now], now
    )
    gpu_devices = [device for device in devices if device.kind == GPU]
    return tuple(
        Gpu(
            index=index,
            id=gpu.id,
            model=gpu.attributes.get("gpuModel") or gpu.attributes.get("gpuProduct"),
            healthy=gpu.healthy,
            reserved=held_at(claimed.get(gpu.id, ()), now) / WHOLE,
            foreign_use=FOREIGN_USE in gpu.attributes or None,
        )
        for index, gpu in enumerate(gpu_devices)
    )
