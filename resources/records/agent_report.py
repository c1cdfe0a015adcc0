"""Reports of agents: facts about a node and its job instances.

Times are by the agent's own clock.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.records.exits import ExitCause

InstanceState = Literal["prepared", "starting", "running", "ready", "stopping", "exited"]


@dataclass(frozen=True)
class Nic:
    """A network card that is up; `speed_mbit` 0 where the machine does not say."""

    name: str
    addresses: tuple[str, ...] = ()
    speed_mbit: int = 0


@dataclass(frozen=True)
class Driver:
    """A driver with which an agent can run instances, and the kinds of jobs that it accepts."""

    id: str
    version: str = ""
    kinds: tuple[str, ...] = ()


@dataclass(frozen=True)
class Inventory:
    """The resources of a machine. Capacity in thousandths of a vCPU, memory in MiB."""

    capacity_milli: int
    cores: int
    memory_mib: int = 0
    address: str = ""
    zone: str = ""
    capabilities: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    utilization_cap: float = 1.0
    agent_version: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    devices: tuple[Device, ...] = ()
    machine_id: str = ""
    """The machine id of the operating system, which survives reboots."""
    nics: tuple[Nic, ...] = ()
    drivers: tuple[Driver, ...] = ()
    problem: str = ""
    """Why the agent cannot do its work, if it cannot."""


DatabaseMismatch = Literal["StaleDatabase", "ForeignDatabase"]
"""An agent has followed a later restore of this server's database, or belongs to another database."""


@dataclass(frozen=True)
class NodeFacts:
    """`last_heartbeat` by the server's clock; `connected` whether its stream is open now.

    `lost_seconds` is the patience that it was promised when it connected: fences on it go by that, and heartbeats
    by `silent_seconds`.
    """

    node: str
    boot_id: str
    inventory: Inventory
    last_heartbeat: float
    report_seq: int = 0
    connected: bool = False
    lost_seconds: float = 0.0
    silent_seconds: float = 0.0
    epoch: int = 0
    """The database's epoch at the last accepted Hello. After a restore it is outdated until the node connects."""
    mismatch: DatabaseMismatch | None = None
    """Why its agent has been refused since then."""


@dataclass(frozen=True)
class Instance:
    """One process of a job on a node, as its agent reported it last. Identity: (job uid, instance id)."""

    uid: str
    """uid of the job"""
    id: str
    """instance id: derived from job uid, generation and attempt"""
    key: str
    """`primary`, after a move `primary@3f9c1e2a`"""
    node: str
    attempt: int
    state: InstanceState
    pid: int | None = None
    ports: tuple[str, ...] = ()
    code: int | None = None
    signal: int | None = None
    reason: str = ""
    started_at: float | None = None
    ready_at: float | None = None
    at: float = 0.0
    """when the last change happened, by the agent's clock"""
    ran_seconds: float = 0.0
    ready: bool = True
    """False after misses of its readiness probe while it stays in state ready"""
    not_ready_detail: str = ""
    job: str = ""
    """wire name of the job"""
    handover: str | None = None
    """Set once it is ready to take over the output of another instance: a text for that one."""
    image_digest: str | None = None
    """The version of its image, such as `sha256:…`, once it is ready, if a registry knows it."""
    cause: ExitCause | None = None
    """Why it ended. None while it is alive, and if an old agent or shim reported only `reason`."""
    cpus: str | None = None
    """The logical CPUs that it is pinned to, such as `2-3,6`."""
    unpinned_reason: str | None = None
    """Why it is not pinned although it requests cores. An old agent reports neither this nor `cpus`."""

    @property
    def alive(self) -> bool:
        return self.state != "exited"


@dataclass(frozen=True)
class LogTail:
    """The last bytes that an instance wrote; at most 64 KiB. `attempt` tells current from previous."""

    uid: str
    instance: str
    attempt: int
    text: bytes
    truncated: bool
    at: float
    extra: Document = field(default_factory=dict)
