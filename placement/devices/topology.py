"""A node's devices, with their health and links.

Nodes of the same type share one topology object.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

WHOLE = 1000
"""The number of units in a whole device."""
LINKS = ("?", "SYS", "NODE", "PHB", "PXB", "PIX", "NV")
"""Link types from worst to best. "?" is an unknown link."""
UNKNOWN, NV = 0, len(LINKS) - 1


class DeviceView(NamedTuple):
    """A device that can be allocated whole or in thousandths.

    `parent` is the physical GPU of a MIG instance. `position` is the device's index within its class, in the order that
    the node reports.
    """

    id: str
    kind: str
    """The device class: gpu, nic, …"""
    attributes: tuple[tuple[str, str], ...] = ()
    """Attribute values in JSON form, except that strings are unquoted."""
    numa: int | None = None
    healthy: bool = True
    bookable: bool = True
    parent: str | None = None
    position: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class Topology:
    """The properties and links of a node's devices. Each tuple has one entry per device, in order of device id.

    The ids themselves are not stored, so nodes with the same hardware can share one topology. `memo` caches device
    selections, which are therefore computed only once for all of those nodes.
    """

    kinds: tuple[str, ...]
    attributes: tuple[Mapping[str, str], ...]
    numa: tuple[int | None, ...]
    usable: tuple[bool, ...]
    """Whether each device is both healthy and bookable."""
    links: tuple[tuple[int, ...], ...]
    positions: tuple[int, ...]
    by_kind: Mapping[str, int]
    """A device bitmask per class."""
    partitions: int
    """A bitmask of the devices that are part of another, as MIG instances are."""
    memo: dict[Any, Any] = field(default_factory=dict, repr=False)

    def count(self, kind: str) -> int:
        return self.by_kind.get(kind, 0).bit_count()


@dataclass(frozen=True, slots=True)
class NodeDevices:
    """A node's sorted device ids, and their topology."""

    ids: tuple[str, ...]
    layout: Topology
    parts: Any = field(repr=False)
    """The inputs that the topology was built from. Nodes with equal ids and parts have identical devices."""

    @property
    def gpu_count(self) -> int:
        return self.layout.count("gpu")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, NodeDevices) and (self.ids, self.parts) == (other.ids, other.parts)

    def __hash__(self) -> int:
        return hash(self.ids)


def node_devices(devices: Iterable[DeviceView], links: Mapping[tuple[str, str], str] | None = None) -> NodeDevices:
    """Build a node's devices and their topology.

    `links` maps a pair of device ids, in either order, to the type of link between them. A link that is missing, or
    whose type is not recognized, is treated as unknown.
    """
    ordered = sorted(devices)
    ids = tuple(device.id for device in ordered)
    known = {frozenset(pair): link_rank(link_type) for pair, link_type in (links or {}).items()}
    parts = tuple(
        (
            device.kind,
            device.attributes,
            device.numa,
            device.healthy and device.bookable,
            device.position,
            device.parent is not None,
        )
        for device in ordered
    )
    matrix = tuple(
        tuple(_link(ordered[a], ordered[b], known) if a != b else NV for b in range(len(ids))) for a in range(len(ids))
    )
    return NodeDevices(ids, _layout(parts, matrix), (parts, matrix))


def link_rank(link_type: str) -> int:
    """Return the link type's index in LINKS. Variants such as NV4 and NV18 count as NV."""
    normalized = "NV" if link_type.startswith("NV") and link_type[2:].isdecimal() else link_type
    return LINKS.index(normalized) if normalized in LINKS else UNKNOWN


def _link(a: DeviceView, b: DeviceView, known: Mapping[frozenset[str], int]) -> int:
    """Return the link rank between two devices. Partitions of the same GPU are close, but have no NVLink."""
    if a.parent is not None and a.parent == b.parent:
        return LINKS.index("PIX")
    return known.get(frozenset((a.id, b.id)), UNKNOWN)


@lru_cache(maxsize=4096)
def _layout(parts: tuple[tuple[Any, ...], ...], matrix: tuple[tuple[int, ...], ...]) -> Topology:
    kinds = tuple(part[0] for part in parts)
    by_kind: dict[str, int] = {}
    for index, kind in enumerate(kinds):
        by_kind[kind] = by_kind.get(kind, 0) | 1 << index
    return Topology(
        kinds,
        tuple(dict(part[1]) for part in parts),
        tuple(part[2] for part in parts),
        tuple(part[3] for part in parts),
        matrix,
        tuple(part[4] for part in parts),
        by_kind,
        sum(1 << index for index, part in enumerate(parts) if part[5]),
    )
