"""The amounts and devices of a node that count for placement."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.changes import Room
from rmctl.resources.devices import WHOLE, Device
from rmctl.resources.instants import next_after
from rmctl.resources.intervals import Hold, held_at, peak
from rmctl.resources.kinds.node import Amount, Gpu, Node, NodeSpec, NodeStatus
from rmctl.resources.kinds.pool import Health, InstanceShape, PoolSpec
from rmctl.resources.quantities import milli, scaled_down
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed

GPU = "gpu"
REMEMBERED_SECONDS = 86400.0


def amounts(
    spec: NodeSpec,
    facts: NodeFacts | None,
    allocations: Sequence[Allocation],
    now: float,
    shape: InstanceShape | None = None,
) -> dict[str, Amount]:
    """By resource: vCPU in units, memory in MiB. The utilization cap limits the vCPU only.

    `reserved` is the highest sum of claims at any time from now on, so that the rest is free for good. `shape` is the
    type of a machine that was ordered: it counts until the machine reports what it has.
    """
    if facts is not None:
        has = facts.inventory
    elif shape is not None:
        has = Inventory(milli(shape.total_capacity), shape.total_cores, shape.memory_mib)
    else:
        return {}
    vcpu = scaled_down(has.capacity_milli, cap_of(spec, has))
    return {
        "vcpu": _amount(has.capacity_milli, vcpu, _reserved("capacity_milli", allocations, now), 1000),
        "cores": _amount(has.cores, has.cores, _reserved("cores", allocations, now)),
        "memory": _amount(has.memory_mib, has.memory_mib, _reserved("memory_mib", allocations, now)),
    }


def _reserved(name: str, allocations: Sequence[Allocation], now: float) -> int:
    return peak([one.hold(getattr(one, name), now) for one in allocations if getattr(one, name)], now, None)


def rooms(node: Node, facts: NodeFacts | None, devices: tuple[Device, ...] = ()) -> tuple[Room, ...]:
    """The totals and claimable amounts that the ledger enforces; none for a node that never connected."""
    if facts is None:
        return ()
    has = facts.inventory
    vcpu = scaled_down(has.capacity_milli, cap_of(node.spec, has))
    amounts = {
        "vcpu": (has.capacity_milli, vcpu),
        "cores": (has.cores, has.cores),
        "memory": (has.memory_mib, has.memory_mib),
    }
    return (Room(node.name, node.spec.pool, amounts, devices),)


def cap_of(spec: NodeSpec, inventory: Inventory) -> float:
    """The cap in the spec, else the one that the agent reports if it is a fraction, else 1."""
    if spec.utilization_cap is not None:
        return spec.utilization_cap
    return inventory.utilization_cap if 0 < inventory.utilization_cap <= 1 else 1.0


def _amount(total: int, cap: int, reserved: int, unit: int = 1) -> Amount:
    """`free` is never negative, even if the node has less than is claimed."""
    return Amount(total=total / unit, cap=cap / unit, reserved=reserved / unit, free=max(cap - reserved, 0) / unit)


def devices_for_placement(
    facts: NodeFacts | None, before: Sequence[Device], status: NodeStatus, pool: PoolSpec | None, now: float
) -> tuple[tuple[Device, ...], dict[str, float], float | None]:
    """The devices for placement, since when recovered ones are healthy again, and when to check next.

    `before` are the devices as placement has them. A device that was unhealthy or missing counts as unhealthy until it
    has been healthy for `deviceStableMs`. A missing one is remembered for a day.
    """
    if facts is None:
        return (), {}, None
    stable_seconds = (Health() if pool is None else pool.health).device_stable_ms / 1000
    listed_before = {device.id for device in before}
    since = {name: well for name, well in status.devices_well_since.items() if now - well < REMEMBERED_SECONDS}
    away = {name: well for name, well in since.items() if name not in listed_before}
    sick_before = {device.id for device in before if not device.healthy} | away.keys()
    found: list[Device] = []
    proving: dict[str, float] = {}
    for device in facts.inventory.devices:
        if device.healthy and device.id in sick_before:
            well = now if device.id in away else since.get(device.id, now)
            if now < well + stable_seconds:
                proving[device.id] = well
                found.append(changed(device, healthy=False))
                continue
        found.append(device)
    look = min((well + stable_seconds for well in proving.values()), default=None)
    gone = sick_before - {device.id for device in found}
    return tuple(found), {**{name: since.get(name, now) for name in sorted(gone)}, **proving}, look


def next_booking_change(allocations: Sequence[Allocation], now: float) -> float | None:
    """When the next booking starts or ends; None if there is none."""
    return next_after(now, (at for one in allocations if one.timed for at in (one.starts_at, one.ends_at)))


def gpus(devices: Sequence[Device], allocations: Sequence[Allocation], now: float) -> tuple[Gpu, ...]:
    """With the share of each that is in use now; later bookings do not count."""
    claimed: dict[str, list[Hold]] = {}
    for allocation in allocations:
        for booking in allocation.devices:
            claimed.setdefault(booking.device, []).append(allocation.hold(booking.units, now))
    cards = [device for device in devices if device.kind == GPU]
    return tuple(
        Gpu(
            index=index,
            id=card.id,
            model=card.attributes.get("gpuModel") or card.attributes.get("gpuProduct"),
            healthy=card.healthy,
            reserved=held_at(claimed.get(card.id, ()), now) / WHOLE,
        )
        for index, card in enumerate(cards)
    )
