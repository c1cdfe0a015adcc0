"""Notes: sent to the listeners after a write is committed, on every server of the store.

They travel between servers as JSON, so their fields are plain data. Nobody changes a note, but they are not frozen:
that would make each three times as slow to build, and a job has dozens.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rmctl.resources.devices import Device
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.resource import Resource


@dataclass(slots=True)
class ResourceWritten:
    """A resource was created, or changed from `before`."""

    resource: Resource[Any, Any]
    before: Resource[Any, Any] | None = None


@dataclass(slots=True)
class ResourceDeleted:
    """A resource was removed; the removal has a revision of its own."""

    resource: Resource[Any, Any]
    revision: int = 0


@dataclass(slots=True)
class RevisionAdded:
    """A revision was appended to the log of changes."""

    revision: int


@dataclass(slots=True)
class Reserved:
    allocation: Allocation
    number: int = 0
    """Id of the entry in the placement log."""


@dataclass(slots=True)
class Released:
    allocation: Allocation
    number: int = 0
    """Id of the entry in the placement log."""


@dataclass(slots=True)
class NodeReported:
    """Facts of a node that placement reads have changed: inventory, boot or connection."""

    facts: NodeFacts


@dataclass(slots=True)
class BlocksChanged:
    """The NoSchedule reasons of a node, in their fixed order."""

    node: str
    reasons: tuple[str, ...]


@dataclass(slots=True)
class KeyDue:
    """A key is due at `at` (unix seconds)."""

    ref: Ref
    at: float


@dataclass(slots=True)
class EffectDue:
    """An effect of a provider is due at `at` (unix seconds)."""

    provider: str
    at: float


@dataclass(slots=True)
class EventRecorded:
    """An event was added, or its count was raised."""

    ref: Ref
    type: str


@dataclass(slots=True)
class RoomSet:
    """The amounts of a node: resource to (total, claimable)."""

    node: str
    room: dict[str, tuple[int, int]]


@dataclass(slots=True)
class DevicesSet:
    """The devices of a node, in the order in which the node lists them."""

    node: str
    devices: tuple[Device, ...]
    number: int = 0
    """Id of the entry in the placement log."""


@dataclass(slots=True)
class CatalogChanged:
    """A tier of this pool has a new catalog revision."""

    pool: str


@dataclass(slots=True)
class JobOutranked:
    """A pending job has found a node, and left it to the jobs ahead of it."""

    pool: str
    uid: str


@dataclass(slots=True)
class EffectFinished:
    """An attempt of an effect was answered; `code` is empty if the answer has none."""

    kind: str
    state: str
    code: str


@dataclass(slots=True)
class RunDue:
    """A workflow run has to be started or continued."""

    run_id: str


@dataclass(slots=True)
class RunCancelled:
    """A workflow run was cancelled: its process has to stop."""

    run_id: str


@dataclass(slots=True)
class StreamOwned:
    """The stream of a node belongs to this server of a shared store, or to none."""

    node: str
    server: str | None


@dataclass(slots=True)
class EffectsResumed:
    """This server has removed the hold on effects."""

    server: str
