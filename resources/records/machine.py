"""Records for cloud instances: launch requests, and locations that currently have insufficient capacity."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device

PLANNED = "planned/"
"""The ID prefix for placeholder devices, which are used until the instance reports its real ones."""
UNREACHABLE, THROTTLED, BOOT_TIMEOUT, SKIPPED = "UNREACHABLE", "THROTTLED", "BOOT_TIMEOUT", "SKIPPED"
"""Backoff codes for failures other than a rejection by the provider."""


def are_planned(devices: Iterable[str]) -> bool:
    """Return True if any id is a placeholder for a device that has not been reported yet."""
    return any(device.startswith(PLANNED) for device in devices)


@dataclass(frozen=True)
class LaunchRequest:
    """A node whose instance has not been launched yet, with its expected capacity.

    `max_nodes` is the tier's node limit, and `spend` is the pool's hourly spending limit.
    """

    node: str
    pool: str
    tier: str
    spec: Document
    amounts: Mapping[str, int]
    """Capacity by resource: vcpu in thousandths, cores, and memory in MiB."""
    devices: tuple[Device, ...] = ()
    """The devices that the instance type declares. See `planned_devices`."""
    labels: Mapping[str, str] = field(default_factory=dict)
    price: float | None = None
    """The hourly price, if known."""
    max_nodes: int | None = None
    spend: float | None = None
    is_last_good: bool = False
    """The tier's rollout has halted, so the instance gets the tier's earlier settings."""
    interruptible: bool = False

    def describe(self) -> str:
        settings = " with its last good settings" if self.is_last_good else ""
        return f"a new {self.spec['instanceType']} in tier {self.tier}{settings}"


@dataclass(frozen=True)
class TierCost:
    """The total hourly price of a tier's instances, excluding those with an unknown price."""

    per_hour: float = 0.0
    unpriced: int = 0
    """The number of instances with an unknown price."""


@dataclass(frozen=True)
class LaunchBackoff:
    """An instance type to avoid in a subnet or zone. An empty string matches any type or any location."""

    pool: str
    tier: str
    instance_type: str
    place: str
    until: float
    """When the backoff ends, in Unix seconds."""
    reason: str = ""
    code: str = ""
    """The error code of the failed launch."""
    wasted_seconds: float = 0.0
    """How long that launch took to fail."""
