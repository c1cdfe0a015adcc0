"""Converts the driver's GPU descriptions to the devices that a node reports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

from rmctl.resources.devices import Device, gpu_model
from rmctl.resources.quantities import GIB
from rmctl.resources.selectors import to_comparable_string

GPU = "gpu"
NO_LINKS: Mapping[str, str] = MappingProxyType({})


class GpuHealth(NamedTuple):
    """`reason` explains why the GPU is unusable; it is empty if the GPU is healthy."""

    reason: str = ""

    @property
    def healthy(self) -> bool:
        return not self.reason


class MigInstance(NamedTuple):
    """A MIG instance. It is unhealthy if it has a fault or its parent GPU is unhealthy."""

    id: str
    product: str
    memory: int | None = None
    health: GpuHealth = GpuHealth()
    place: tuple[int, int] | None = None
    """The IDs of its GPU instance and compute instance."""


class Gpu(NamedTuple):
    """A GPU. Unknown values are None.

    `mig_instances` is None if MIG is disabled, and empty if MIG is enabled but no instances are configured.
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
    mig_instances: tuple[MigInstance, ...] | None = None
    health: GpuHealth = GpuHealth()
    links: Mapping[str, str] = NO_LINKS
    """The type of link to each of the other GPUs, keyed by GPU ID: NV, PIX, PXB, PHB, NODE or SYS."""
    cuda_index: int | None = None
    """The index that selects the GPU when CUDA enumerates in bus order."""
    minor: int | None = None
    """The N in /dev/nvidiaN, which need not follow the bus order."""


def paths_of(gpus: Iterable[Gpu], mig_minors: str) -> dict[str, tuple[str, ...]]:
    """Return each device's nodes, where known. `mig_minors` has the driver's lines, such as `gpu3/gi7/access 67`."""
    minors = dict(line.partition(" ")[::2] for line in mig_minors.splitlines())
    paths: dict[str, tuple[str, ...]] = {}
    for gpu in (gpu for gpu in gpus if gpu.minor is not None):
        paths[gpu.id] = (f"/dev/nvidia{gpu.minor}",)
        for instance in gpu.mig_instances or ():
            gi, ci = instance.place or (None, None)
            names = (f"gpu{gpu.minor}/gi{gi}/access", f"gpu{gpu.minor}/gi{gi}/ci{ci}/access")
            if minors.keys() >= {*names}:
                paths[instance.id] = (*paths[gpu.id], *(f"/dev/nvidia-caps/nvidia-cap{minors[name]}" for name in names))
    return paths


def devices_of(gpus: Iterable[Gpu]) -> list[Device]:
    """Return one device per GPU, or one per MIG instance for a GPU in MIG mode."""
    return [device for gpu in gpus for device in _devices(gpu)]


def _devices(gpu: Gpu) -> Iterator[Device]:
    attributes = {
        "gpuProduct": gpu.product or None,
        "gpuModel": gpu_model(gpu.product) or None,
        "vramGiB": _gib(gpu.memory),
        "numaNode": gpu.numa,
        "architecture": gpu.architecture,
        "computeCapability": gpu.capability,
        "migCapable": gpu.mig_capable,
        "cuda.driver.major": gpu.cuda_major,
    }
    healthy = gpu.health.healthy
    if not gpu.mig_instances:
        mig_disabled = gpu.mig_instances is None
        yield Device(
            gpu.id,
            GPU,
            _to_text(attributes),
            healthy=healthy,
            bookable=mig_disabled,
            numa=gpu.numa,
            links=dict(gpu.links),
        )
        return
    for instance in gpu.mig_instances:
        instance_attributes = attributes | {
            "gpuProduct": instance.product,
            "vramGiB": _gib(instance.memory),
            "migProfile": instance.product.split()[-1],
        }
        yield Device(
            instance.id,
            GPU,
            _to_text(instance_attributes),
            healthy=healthy and instance.health.healthy,
            numa=gpu.numa,
            parent=gpu.id,
        )


def _gib(memory: int | None) -> int | None:
    return None if memory is None else round(memory / GIB)


def _to_text(attributes: Mapping[str, str | int | bool | None]) -> dict[str, str]:
    return {name: to_comparable_string(value) for name, value in attributes.items() if value is not None}
