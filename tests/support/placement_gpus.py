"""Builders for the device inventories in placement tests."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from rmctl.placement import Ask, DeviceView, NodeDevices, node_devices
from rmctl.resources.selectors import parse_devices
from tests.support.placement_worlds import a_node


def gpu_inventory(
    count: int,
    *,
    links: str | Mapping[tuple[int, int], str] = "NV4",
    numa: Iterable[int | None] = (),
    sick: Iterable[int] = (),
    parents: Mapping[int, str] | None = None,
    name: str = "gpu",
    **attributes: str,
) -> NodeDevices:
    """GPUs gpu-00, gpu-01, …. `links` is one link type for all pairs, or one per pair; unlisted pairs are unknown."""
    numa_nodes, unhealthy = list(numa) or [0] * count, set(sick)
    devices = [
        DeviceView(
            f"{name}-{index:02}",
            "gpu",
            tuple(sorted(attributes.items())),
            numa_nodes[index],
            healthy=index not in unhealthy,
            parent=(parents or {}).get(index),
            position=index,
        )
        for index in range(count)
    ]
    pairs = [(a, b) for a in range(count) for b in range(a + 1, count)]
    link_types = {pair: links if isinstance(links, str) else links.get(pair, "?") for pair in pairs}
    return node_devices(devices, {(f"{name}-{a:02}", f"{name}-{b:02}"): link for (a, b), link in link_types.items()})


def gpus(count: int = 1, text: str = "", **fields: Any) -> Ask:
    return Ask("gpu", count, selector=parse_devices(text), **fields)


def a_gpu_node(name: str = "a", count: int = 8, **fields: Any):
    node_fields = {key: fields.pop(key) for key in ("labels", "zone", "no_schedule") if key in fields}
    return a_node(name, 64, board=gpu_inventory(count, **fields), **node_fields)
