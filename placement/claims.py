"""Assigns a node's devices to a request, and builds the resulting claim."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.placement.amounts import Amounts, total_of
from rmctl.placement.devices.matching import (
    Ask,
    DeviceRequest,
    DeviceVerdict,
    candidates,
    device_request,
    match_devices,
)
from rmctl.placement.devices.selection import bits, worst_link
from rmctl.placement.devices.topology import NV, UNKNOWN, WHOLE, NodeDevices, Topology
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.plugins.interface import PluginRun
from rmctl.placement.plugins.sandbox import PluginFailed, PluginTimeout
from rmctl.placement.request import Request
from rmctl.placement.wording import no_nvlink_set, rejected_by, short_of
from rmctl.resources.quantities import format_milli

NO_DEVICES = DeviceVerdict()


def devices_on(request: Request, node: NodeView, *, binpack: bool, plugins: PluginRun | None = None) -> DeviceVerdict:
    """Return the devices that the request would get on this node, or the reason for rejecting the node."""
    want = request.want
    if want is None:
        return NO_DEVICES
    node_devices = node.board
    if node_devices is None:
        return DeviceVerdict(filter="fits", reason=_no_devices(want.asks[0]))
    labels = tuple([node.label(key) for key in want.keys])
    free = node.free_units
    verdict = match_devices(node_devices.layout, free, want, labels, binpack=binpack)
    if plugins is None or verdict.filter == "fits" or plugins.pickers.keys().isdisjoint(want.kinds):
        return verdict
    return _pick_with_plugins(request, node, plugins, binpack=binpack)


def _pick_with_plugins(request: Request, node: NodeView, plugins: PluginRun, *, binpack: bool) -> DeviceVerdict:
    """Let plugins pick the devices of the classes they handle. The node must have enough free devices."""
    want, node_devices = request.want, node.board
    assert want is not None
    assert node_devices is not None
    free = list(node.free_units)
    picks: dict[int, tuple[int, ...]] = {}
    for index, ask in enumerate(want.asks):
        if ask.kind not in plugins.pickers:
            continue
        try:
            chosen = _call_picker(request, node, node_devices, plugins, ask, free, want)
        except PluginTimeout as error:
            return DeviceVerdict(filter="pick", reason=rejected_by(f"the picker for {ask.kind}", str(error)))
        except PluginFailed:
            return DeviceVerdict(
                filter="pick", reason=rejected_by(f"the picker for {ask.kind}", "returned an invalid selection")
            )
        picks[index] = chosen
        for device in chosen:
            free[device] = 0
    remaining = [index for index in range(len(want.asks)) if index not in picks]
    if remaining:
        others = device_request(tuple(want.asks[index] for index in remaining), len(remaining))
        labels = tuple(node.label(key) for key in others.keys)
        verdict = match_devices(node_devices.layout, tuple(free), others, labels, binpack=binpack)
        if verdict.filter:
            return verdict
        picks |= dict(zip(remaining, verdict.picks, strict=True))
    return _validate_picks(node_devices, want, picks)


def _call_picker(
    request: Request,
    node: NodeView,
    node_devices: NodeDevices,
    plugins: PluginRun,
    ask: Ask,
    free: list[int],
    want: DeviceRequest,
) -> tuple[int, ...]:
    """Ask the plugin's picker to choose devices, and return their indexes. Raises PluginFailed.

    The picker is not called if exactly the requested number of devices is eligible.
    """
    labels = {key: node.label(key) for key in want.keys}
    eligible = tuple(bits(candidates(node_devices.layout, tuple(free), ask, labels)))
    if len(eligible) < ask.count:
        raise PluginFailed("too few devices remain")
    if len(eligible) == ask.count:
        return eligible
    names = plugins.pick(ask.kind, request, node, [node_devices.ids[device] for device in eligible], ask.count)
    return tuple(device for device in eligible if node_devices.ids[device] in names)


def _validate_picks(node_devices: NodeDevices, want: DeviceRequest, picks: dict[int, tuple[int, ...]]) -> DeviceVerdict:
    links = {
        index: worst_link(node_devices.layout, devices) for index, devices in sorted(picks.items()) if len(devices) > 1
    }
    for index, link in links.items():
        ask = want.asks[index]
        if ask.topology == "nvlink-all" and link < NV:
            partitions = sum(node_devices.layout.partitions >> device & 1 for device in picks[index])
            return DeviceVerdict(filter="topology", reason=no_nvlink_set(ask.count, ask.kind, partitions=partitions))
    worst = UNKNOWN if UNKNOWN in links.values() else min(links.values(), default=None)
    return DeviceVerdict(tuple(picks[index] for index in range(len(want.asks))), worst)


def _no_devices(ask: Ask) -> str:
    return short_of(f"0 {ask.kind}", str(ask.count) if ask.units == WHOLE else format_milli(ask.units))


def granted_devices(
    request: Request, node: NodeView, *, binpack: bool, plugins: PluginRun | None = None
) -> tuple[Granted, ...]:
    """Return the devices that the job would get on this node, or an empty tuple if the request does not fit.

    Devices that were requested on behalf of the job's co-located group are not included.
    """
    want, node_devices = request.want, node.board
    if want is None or node_devices is None:
        return ()
    picks = devices_on(request, node.over(request), binpack=binpack, plugins=plugins).picks[: want.own]
    return tuple(
        Granted(node_devices.ids[device], ask.kind, ask.units, node_devices.layout.positions[device])
        for ask, devices in zip(want.asks, picks, strict=False)
        for device in devices
    )


def leased_devices(node: NodeView) -> tuple[Granted, ...]:
    """Return all of the node's bookable devices, as granted to a whole-node lease."""
    if node.board is None:
        return ()
    layout = node.board.layout
    return tuple(
        Granted(name, layout.kinds[index], WHOLE, layout.positions[index])
        for index, name in enumerate(node.board.ids)
        if layout.usable[index]
    )


class Granted(NamedTuple):
    """A device, or a slice of one, granted to a job. `position` is its index among the node's devices of that class."""

    id: str
    kind: str
    units: int
    position: int


class ReservationShare(NamedTuple):
    """The reservation that a placement belongs to. The job may use nodes that are dedicated to `tenant`."""

    reservation: str
    name: str
    end: float | None = None
    tenant: str | None = None
    adopted: bool = False
    """True if the job would get the capacity without the reservation too, and so need not leave at its end."""
    shared: bool = False
    """True if another project shares the reservation with the job's."""
    borrowed: bool = False
    """True if the reservation is held for others, who can recall the capacity."""


def amounts_on(request: Request, node: NodeView | None) -> Amounts:
    """Return the capacity that the request needs on this node. A GPU's share leaves out the node services."""
    if not request.takes_gpu_share or node is None or node.board is None:
        return request.asked
    total = node.board.layout.count("gpu") * WHOLE
    units = sum(ask.count * ask.units for ask in request.devices if ask.kind == "gpu")
    if not 0 < units <= total:
        return request.asked
    services = [claim.amounts for claim in (*node.claims.values(), *node.awaited()) if claim.service]
    vcpu, cores, memory = (max(amount, 0) * units // total for amount in node.capacity.minus(total_of(services)))
    asked = request.asked
    vcpu = asked.capacity_milli or vcpu
    return Amounts(vcpu, asked.cores or min(cores, vcpu // 1000), asked.memory_mib or memory)


def claim_for(
    request: Request,
    node: str,
    allocation: str,
    devices: tuple[Granted, ...] = (),
    inside: ReservationShare | None = None,
) -> Claim:
    """Build the request's claim on a node. It covers only this job's resources, not those of its co-located group."""
    end = request.end if inside is None or inside.adopted else inside.end
    return Claim(
        allocation,
        node,
        request.owner,
        request.amounts,
        request.ports,
        request.exclusive,
        request.tenant if inside is None else inside.tenant,
        tuple((device.id, device.units) for device in devices),
        request.start if end is not None or inside is not None else None,
        end,
        None if inside is None else inside.reservation,
        inside is not None,
    )


def device_amounts(request: Request, node: NodeView) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the used and total units of each requested device class."""
    if request.want is None or node.board is None:
        return (), ()
    return count_units(request.want, node.board.layout, node.free_units)


def count_units(
    want: DeviceRequest, layout: Topology, free: tuple[int, ...]
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the used and total units of each requested device class, given each device's free units."""
    used, totals = [], []
    for kind in want.kinds:
        mask = layout.by_kind.get(kind, 0)
        total = mask.bit_count() * WHOLE
        totals.append(total)
        used.append(total - sum(max(units, 0) for index, units in enumerate(free) if mask >> index & 1))
    return tuple(used), tuple(totals)
