"""Converts allocations, devices and planned instances to the placer's types."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.cloud.launch_limits import machine_image
from rmctl.placement import Amounts, Claim, DeviceView, NodeDevices, NodeView, Spare, node_devices
from rmctl.resources.devices import Device
from rmctl.resources.kinds.node import NodeSpec, NodeStatus
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.machine import LaunchRequest


def claim_of(allocation: Allocation) -> Claim:
    """Convert an allocation to the placer's representation."""
    return Claim(
        allocation=allocation.id,
        owner=f"{allocation.owner.project}/{allocation.owner.name}",
        node=allocation.node,
        amounts=Amounts(allocation.capacity_milli, allocation.cores, allocation.memory_mib, allocation.counted),
        ports=allocation.ports,
        exclusive=allocation.exclusive,
        tenant=allocation.tenant,
        devices=tuple((booking.device, booking.units) for booking in allocation.devices),
        start=None if allocation.reservation is None else allocation.starts_at,
        end=allocation.ends_at,
        estimated=allocation.end_is_estimate,
        reservation=allocation.reservation,
        inside=allocation.inside is not None,
        holder=allocation.holder,
        service=allocation.service,
        personal=allocation.personal,
        borrowed=allocation.tenure == "borrowed",
        adopted=allocation.tenure == "adopted",
    )


def node_of(machine: LaunchRequest) -> NodeView:
    """Return the node view for an instance that is being launched."""
    return NodeView(
        name=machine.node,
        pool=machine.pool,
        tier=machine.tier,
        zone=str(machine.spec.get("zone") or ""),
        cloud=str(machine.spec["provider"]),
        interruptible=machine.interruptible,
        booted=False,
        labels={key: (value, "system") for key, value in machine.labels.items()},
        capacity=Amounts.named(machine.amounts),
        board=node_devices_of(machine.devices),
        spare=spare_of(NodeSpec.model_validate(machine.spec), NodeStatus()),
    )


def node_devices_of(devices: Sequence[Device]) -> NodeDevices | None:
    """Convert a node's devices to the placer's representation. Returns None if there are none."""
    if not devices:
        return None
    positions: dict[str, int] = {}
    views = []
    for device in devices:
        position = positions[device.kind] = positions.get(device.kind, -1) + 1
        attributes = tuple(sorted(device.attributes.items()))
        fields = (attributes, device.numa, device.healthy, device.bookable, device.parent)
        views.append(DeviceView(device.id, device.kind, *fields, position))
    return node_devices(views, {(device.id, other): link for device in devices for other, link in device.links.items()})


def spare_of(spec: NodeSpec, status: NodeStatus) -> Spare | None:
    tag, spare_status = spec.spare, status.spare
    if tag is None:
        return None
    consumed = spare_status is not None and spare_status.consumed
    image = "" if consumed or spec.instance is None else machine_image(spec.instance)
    return Spare(tag.reserved_for, tag.exclusive, consumed, image)
