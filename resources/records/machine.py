"""Machines of providers: an order for a new one, and places where there are none at the moment."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device

PLANNED = "planned/"
"""Begins the ids of devices of a machine that has not reported its own yet."""
UNREACHABLE, THROTTLED, BOOT_TIMEOUT, SKIPPED = "UNREACHABLE", "THROTTLED", "BOOT_TIMEOUT", "SKIPPED"
"""The codes of back-offs that do not follow from a refusal."""


def planned_gpus(models: Sequence[str]) -> tuple[Device, ...]:
    """The GPUs that a machine is expected to have."""
    return tuple(Device(f"{PLANNED}gpu/{at:02}", "gpu", {"gpuModel": model}) for at, model in enumerate(models))


def are_planned(devices: Iterable[str]) -> bool:
    """Whether these are ids of devices that no machine has reported yet."""
    return any(device.startswith(PLANNED) for device in devices)


@dataclass(frozen=True)
class NewMachine:
    """A node whose machine has yet to be started, with the capacity that it will have.

    `most` limits the machines of its tier, and `spend` the price per hour of all machines of its pool.
    """

    node: str
    pool: str
    tier: str
    spec: Document
    amounts: Mapping[str, int]
    """By resource: vcpu in thousandths, cores, memory in MiB."""
    devices: tuple[Device, ...] = ()
    """Those that its type declares: see `planned_gpus`."""
    labels: Mapping[str, str] = field(default_factory=dict)
    price: float | None = None
    """Per hour, if it is known."""
    most: int | None = None
    spend: float | None = None


@dataclass(frozen=True)
class TierCost:
    """The price per hour of the machines of a tier, but those whose price is not known."""

    per_hour: float = 0.0
    unpriced: int = 0
    """How many those are."""


@dataclass(frozen=True)
class SoldOut:
    """An instance type to avoid in a place, which is a subnet or a zone. "" stands for every type, or every place."""

    pool: str
    tier: str
    instance_type: str
    place: str
    until: float
    """Unix seconds."""
    reason: str = ""
    code: str = ""
    """That of the failed launch."""
    wasted_seconds: float = 0.0
    """How long that launch took to fail."""
