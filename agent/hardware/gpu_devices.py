"""Converts GPUs, as the driver describes them, to the devices that a node reports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

from rmctl.resources.devices import Device, gpu_model
from rmctl.resources.selectors import spelling

GPU = "gpu"
GIB = 1 << 30
NO_LINKS: Mapping[str, str] = MappingProxyType({})


class GpuHealth(NamedTuple):
    """The reason why a GPU must not be used, empty if it is healthy."""

    reason: str = ""

    @property
    def well(self) -> bool:
        return not self.reason


class MigInstance(NamedTuple):
    """A MIG instance. It is unhealthy if it has a fault of its own, or if its GPU is."""

    id: str
    product: str
    memory: int | None = None
    health: GpuHealth = GpuHealth()


class Gpu(NamedTuple):
    """A GPU. Unknown values are None.

    `parts` is None for a GPU that is used as a whole, and empty for one in MIG mode without instances.
    """

    id: str
    product: str = ""
    bus: str = ""
    memory: int | None = None
    numa: int | None = None
    architecture: str | None = None
    capability: str | None = None
    cuda_major: int | None = None
    mig_capable: bool = False
    parts: tuple[MigInstance, ...] | None = None
    health: GpuHealth = GpuHealth()
    links: Mapping[str, str] = NO_LINKS
    """The connection to other GPUs by id: NV, PIX, PXB, PHB, NODE or SYS."""


def devices_of(cards: Iterable[Gpu]) -> list[Device]:
    """The devices of all GPUs. A GPU in MIG mode has one for each MIG instance."""
    return [device for card in cards for device in _devices(card)]


def _devices(card: Gpu) -> Iterator[Device]:
    attributes = {
        "gpuProduct": card.product or None,
        "gpuModel": gpu_model(card.product) or None,
        "vramGiB": _gib(card.memory),
        "numaNode": card.numa,
        "architecture": card.architecture,
        "computeCapability": card.capability,
        "migCapable": card.mig_capable,
        "cuda.driver.major": card.cuda_major,
    }
    well = card.health.well
    if not card.parts:
        whole = card.parts is None
        yield Device(
            card.id, GPU, _to_text(attributes), healthy=well, bookable=whole, numa=card.numa, links=dict(card.links)
        )
        return
    for part in card.parts:
        own = attributes | {
            "gpuProduct": part.product,
            "vramGiB": _gib(part.memory),
            "migProfile": part.product.split()[-1],
        }
        yield Device(part.id, GPU, _to_text(own), healthy=well and part.health.well, numa=card.numa, parent=card.id)


def _gib(memory: int | None) -> int | None:
    return None if memory is None else round(memory / GIB)


def _to_text(attributes: Mapping[str, str | int | bool | None]) -> dict[str, str]:
    return {name: spelling(value) for name, value in attributes.items() if value is not None}
