"""Notifications, which are delivered to listeners on every server after a write is committed.

They are sent between servers as JSON, with their class and field names, so their fields are plain data. Treat them as
immutable. They are not frozen because that would make them three times slower to construct, and a job produces dozens.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rmctl.resources.devices import Device
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.daily_usage import DailyUsage
from rmctl.resources.resource import ManagedResource


@dataclass(slots=True)
class ResourceWritten:
    """A resource was created, or changed from `before`."""

    resource: ManagedResource[Any, Any]
    before: ManagedResource[Any, Any] | None = None


@dataclass(slots=True)
class ResourceDeleted:
    """A resource was removed. The removal has its own revision."""

    resource: ManagedResource[Any, Any]
    revision: int = 0


@dataclass(slots=True)
class RevisionAdded:
    """The change log has reached this revision. Earlier ones of the same transaction may go unannounced."""

    revision: int


@dataclass(slots=True)
class Reserved:
    allocation: Allocation
    number: int = 0
    """The ID of the placement log entry."""


@dataclass(slots=True)
class Released:
    allocation: Allocation
    number: int = 0
    """The ID of the placement log entry."""


@dataclass(slots=True)
class NodeReported:
    """A node's inventory, boot ID or connection state has changed, which affects placement."""

    facts: NodeFacts


@dataclass(slots=True)
class StateChanged:
    """Something that jobs may wait on has changed without a resource write: a secret, or a node's connection."""

    ref: Ref


@dataclass(slots=True)
class BlocksChanged:
    """A node's NoSchedule reasons have changed. `reasons` is in `BLOCK_ORDER`."""

    node: str
    reasons: tuple[str, ...]


@dataclass(slots=True)
class KeyDue:
    """A key becomes ready at `at` (Unix seconds)."""

    ref: Ref
    at: float


@dataclass(slots=True)
class EffectDue:
    """One of a provider's effects is due at `at` (Unix seconds)."""

    provider: str
    at: float


@dataclass(slots=True)
class EventRecorded:
    """An event was added, or its count was incremented."""

    ref: Ref
    type: str


@dataclass(slots=True)
class RoomSet:
    """A node's capacity has changed. `room` maps each resource to (total, allocatable)."""

    node: str
    room: dict[str, tuple[int, int]]


@dataclass(slots=True)
class DevicesSet:
    """A node's devices have changed. `devices` is in the order in which the node reports them."""

    node: str
    devices: tuple[Device, ...]
    number: int = 0
    """The ID of the placement log entry."""


@dataclass(slots=True)
class CatalogChanged:
    """A tier of this pool has a new catalog revision."""

    pool: str


@dataclass(slots=True)
class UsageAdded:
    """These amounts were added to the usage history, which now begins on `first_day`."""

    rows: tuple[DailyUsage, ...]
    first_day: int


@dataclass(slots=True)
class JobOutranked:
    """A pending job fit on a node, but yielded it to the jobs ahead of it in the backlog."""

    pool: str
    uid: str


@dataclass(slots=True)
class EffectFinished:
    """An attempt to apply an effect has finished. `code` is empty if the result has no error code."""

    kind: str
    state: str
    code: str


@dataclass(slots=True)
class RunDue:
    """A workflow run needs to be started or resumed."""

    run_id: str


@dataclass(slots=True)
class RunCancelled:
    """A workflow run was cancelled, so its process must stop."""

    run_id: str


@dataclass(slots=True)
class StreamOwned:
    """A node's stream is now owned by `server`, or by no server if that is None."""

    node: str
    server: str | None


@dataclass(slots=True)
class EffectsResumed:
    """A server has lifted the hold on effects."""

    server: str
