"""Node: a machine that runs jobs, either registered by its agent or launched by a tier."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources import conditions
from rmctl.resources.kinds.pool import InstanceShape, Machine, PoolSpec, RootVolume, Tier
from rmctl.resources.model import Bool, Frozen, Instant, Number, Text
from rmctl.resources.reasons import UNHEARD
from rmctl.resources.records.agent_report import UNRESPONSIVE_PHASES, NodeFacts
from rmctl.resources.records.allocation import DRAINING, is_available
from rmctl.resources.resource import ManagedResource, Spec, Status

NodePhase = Literal["prospective", "booting", "running", "silent", "stopping", "terminated", "released", "lost"]


class SpareSpec(Frozen):
    """The settings of a hot spare."""

    warm_for: tuple[Text, ...] = ()
    """The templates whose images the node pulls in advance."""
    reserved_for: tuple[Text, ...] = ()
    """The templates whose jobs prefer this node."""
    exclusive: Bool = False
    """Exclude the jobs of all other templates, unless their bundle sets `overrideReservation`. Requires
    `reservedFor`."""


class Taint(Frozen):
    """A restriction on the work that a node accepts."""

    key: Literal["dedicated"]
    """The type of the taint. `dedicated` reserves the node for one tenant."""
    value: Text
    """The tenant name, as used in a reservation's `tenant` field."""


class InstanceDescription(Frozen):
    """The instance that an elastic tier launches for a node, with the tier's settings at launch time."""

    shape: InstanceShape
    """The instance type, with its size and price."""
    flexible: Bool | None = None
    """Whether the size is chosen at launch, as with OCI's flexible shapes. Unset if unknown."""
    launch_mode: Literal["on-demand", "spot", "reserved"] = "on-demand"
    """The tier's `launchMode`."""
    root_volume: RootVolume | None = None
    """The tier's `rootVolume`."""
    machine: Machine = Machine()
    """The tier's launch settings, with `image` resolved to an ID."""


class NodeSpec(Spec):
    """A machine that runs jobs. It either joins with its agent or is launched by an elastic tier."""

    pool: Text
    """The pool that the node belongs to. Immutable."""
    tier: Text | None = None
    """The tier that the node belongs to. Defaults to the pool's fixed tier."""
    provider: Text = "agent"
    """The `kind` of the tier that launched the instance, or `agent` for a self-registered machine."""
    instance_type: Text | None = None
    """The provider's instance type."""
    region: Text | None = None
    """The cloud region."""
    zone: Text | None = None
    """The failure domain, for rules such as `sameAz`. Defaults to the zone that the agent reports."""
    subnet: Text | None = None
    """The subnet in which the instance is launched."""
    instance: InstanceDescription | None = None
    """The instance that was launched for this node. Set by rmctl."""
    cordoned: Bool = False
    """Prevents new jobs from being scheduled on the node. Running jobs are not affected."""
    cordon_reason: Text | None = None
    """A free-form note on why the node is cordoned."""
    utilization_cap: Annotated[Number, Field(gt=0, le=1)] | None = None
    """The fraction of the node's CPU capacity that can be allocated. Defaults to 1."""
    spare: SpareSpec | None = None
    """Makes the node a hot spare until a job or a reservation starts on it."""
    retired_gpus: Annotated[tuple[Text, ...], Field(max_length=1024)] = ()
    """The IDs of failed or removed GPUs that are not to be reported as a problem."""
    taints: tuple[Taint, ...] = ()
    """Restrictions on the work that the node accepts. A dedicated node accepts only its tenant's reservations, their
    jobs, and node services."""

    @property
    def price_per_hour(self) -> float | None:
        return None if self.instance is None else self.instance.shape.price_per_hour

    def find_tier(self, pool: PoolSpec | None) -> Tier | None:
        """Return the tier that the node names, or the pool's fixed tier if it names none."""
        if pool is None:
            return None
        return pool.tier(self.tier) if self.tier else pool.fixed_tier

    def is_interruptible(self, pool: PoolSpec | None) -> bool:
        """Return True if the node may be reclaimed. An instance keeps its launch mode when its tier's changes."""
        tier = self.find_tier(pool)
        if self.instance is not None and (tier is None or tier.reliability is None):
            return self.instance.launch_mode == "spot"
        return tier is not None and not tier.durable


class Amount(Frozen):
    """The capacity and usage of one resource on a node."""

    total: float = 0
    """The node's total amount."""
    cap: float = 0
    """The amount that can be allocated."""
    reserved: float = 0
    """The amount that is allocated."""
    upcoming: float | None = None
    """The part of `reserved` that is not claimed yet, because it is for reservations that start later."""
    free: float = 0
    """The amount that is still available; never negative."""


class Gpu(Frozen):
    """One GPU of a node."""

    index: int
    """The GPU's zero-based index on the node."""
    id: str
    """The device ID, normally the GPU's UUID."""
    model: str | None = None
    """The GPU model, such as `H100`."""
    healthy: bool = True
    """Whether the GPU can accept new jobs."""
    reserved: float = 0
    """The allocated share of the GPU, from 0 to 1."""
    foreign_use: bool | None = None
    """True while processes that it was not assigned to hold at least a tenth of its memory."""


class NoSchedule(Frozen):
    """A reason why a node is not accepting new jobs."""

    reason: str
    """The reason, such as `cordoned`, `draining`, `unreachable` or `dedicated=TENANT`."""
    by: str = ""
    """The source of the restriction, such as `spec` for a cordon. Empty if it results from the node's own state."""
    since: Instant = 0.0
    """When the restriction took effect."""


class Rejection(Frozen):
    """A job start that the node's agent rejected."""

    at: Instant
    """When the agent rejected the start."""
    job: str
    """The job that could not be started."""
    reason: str
    """The agent's error message."""


class Unhealthy(Frozen):
    """Why a node is excluded from scheduling as unhealthy."""

    since: Instant
    """When the node became unhealthy."""
    reason: Literal["Rejections", "BlackHole"]
    """`Rejections`: the agent rejected too many starts. `BlackHole`: three different jobs exited immediately on this
    node and then ran successfully elsewhere."""
    message: str
    """A human-readable explanation."""


class Terminate(Frozen):
    """A request to terminate a node's instance."""

    issued_at: Instant
    """When termination was requested."""
    reason: str
    """Why the instance is being terminated."""


class SpareStatus(Frozen):
    """The state of a hot spare."""

    consumed: bool = False
    """Whether a job or a reservation has taken the spare, which makes it an ordinary node."""
    taken_by: str | None = None
    """The UID of that job or reservation."""
    taken_at: Instant | None = None
    """When the spare was taken."""
    returnable: bool = False
    """Whether nothing has started on the taken spare yet. If its capacity is released now, it is a spare again."""
    warmth: float = 0
    """The fraction of the `warmFor` images that the node has pulled."""


class NicStatus(Frozen):
    """A network interface."""

    name: str
    """The name of the interface."""
    addresses: tuple[str, ...] = ()
    """The interface's IP addresses."""
    speed_mbit: int = 0
    """The link speed in Mbit/s, or 0 if unknown."""


class Trouble(Frozen):
    """Why a provider is not launching or terminating an instance."""

    reason: Literal["BadCredentials", "Unreachable", "Throttled", "TerminateFailed"]
    """The error category."""
    message: str
    """The provider's last error message."""


class MachineStatus(Frozen):
    """The progress of an instance launch."""

    ordered_at: Instant
    """When the launch was requested."""
    booting_since: Instant | None = None
    """When the provider accepted the launch."""
    problem: str = ""
    """Why the instance will not be ready in time. If set, its jobs are scheduled elsewhere."""
    trouble: Trouble | None = None
    """Why calls to the provider are currently failing."""
    unreachable_since: Instant | None = None
    """When the provider stopped responding to attempts to launch the instance."""


class NodeStatus(Status):
    """The observed state of a node."""

    phase: NodePhase = "prospective"
    """`prospective`: not launched or connected yet. `booting`: waiting for its agent. `running`: sending heartbeats.
    `silent`, `lost`: heartbeats have stopped; see the pool's `disconnect` timeouts. `terminated`: the provider rejected
    the launch. `stopping` and `released` are reserved; see the `terminate` and `released` fields."""
    provider_id: str | None = None
    """The provider's ID for the instance, as REGION/ID."""
    address: str | None = None
    """The address at which the node's jobs are reached, as set by `rmctl agent --address`."""
    zone: str | None = None
    """`spec.zone` if set, otherwise the zone that the provider or the agent reports."""
    instance_type: str | None = None
    """The provider's instance type."""
    agent_version: str | None = None
    """The version of the node's agent."""
    last_heartbeat: Instant | None = None
    """When the server last received a heartbeat from the agent."""
    boot_id: str | None = None
    """The machine's boot ID, which changes at every reboot."""
    machine_id: str | None = None
    """The machine ID that the agent reports."""
    nics: tuple[NicStatus, ...] = ()
    """The machine's network interfaces."""
    capacity: dict[str, Amount] = Field(default_factory=dict)
    """The node's resources by name: `vcpu` in vCPUs, `cores`, `memory` in MiB, and its counted resources."""
    gpus: tuple[Gpu, ...] = ()
    """The node's GPUs."""
    devices_well_since: dict[str, Instant] = Field(default_factory=dict)
    """When each recovering device started reporting as healthy, by ID. A device returns to service after the pool's
    `health.deviceStableMs`."""
    missing_gpus: tuple[str, ...] | None = None
    """The GPUs that the driver no longer lists, except for those in `retiredGpus`."""
    drain_at: Instant | None = None
    """When a scheduled drain begins."""
    drain_until: Instant | None = None
    """When the scheduled or current maintenance should be over. Unset if it has no end, or has overrun it."""
    ports: tuple[str, ...] = ()
    """The allocated host ports."""
    images: tuple[str, ...] = ()
    """The container images that are present on the node."""
    capabilities: tuple[str, ...] = ()
    """The capabilities that the agent reports."""
    jobs: tuple[str, ...] = ()
    """The jobs that hold capacity on the node."""
    exclusive: bool | None = None
    """True while an `exclusive` job holds the node. `capacity` counts only what that job has requested."""
    no_schedule: tuple[NoSchedule, ...] = ()
    """The reasons why the node is not accepting new jobs."""
    rejections: tuple[Rejection, ...] = ()
    """The last three job starts that the agent rejected."""
    unhealthy: Unhealthy | None = None
    """Why the node is excluded from scheduling as unhealthy."""
    healthy_since: Instant | None = None
    """When the node last recovered. Earlier rejections no longer count."""
    spare: SpareStatus | None = None
    """The state of a hot spare."""
    single_use: str | None = None
    """The `singleUse` job that the instance was launched for. The instance is terminated once that job has left."""
    terminate: Terminate | None = None
    """Set once termination of the instance has been requested."""
    released: bool = False
    """Whether this self-registered node has been drained. It stays in the pool, but accepts no jobs until it is
    uncordoned."""
    silent_since: Instant | None = None
    """When the node stopped responding."""
    lost_at: Instant | None = None
    """When the node was declared lost."""
    braked: bool | None = None
    """True while only the pool's `brake` keeps the silent node from being declared lost."""
    brake_lifted_at: Instant | None = None
    """When the brake first let go of the node during its current silence. `lostSeconds` runs again from this time."""
    machine: MachineStatus | None = None
    """The progress of the launch, if rmctl launched the instance."""
    idle_since: Instant | None = None
    """When the launched instance became idle. The tier's `idleSeconds` is measured from this time."""
    given_up: bool = False
    """Whether an operator has declared the node permanently lost with `rmctl node lost`, or its cloud instance has been
    terminated."""
    unlisted: bool | None = None
    """True while the node is lost, holds no data, and its provider file no longer lists its cloud instance."""
    reclaimed: bool = False
    """Whether the provider is terminating the cloud instance, or has done so, without a request from rmctl."""

    @property
    def is_cordoned_by_drain(self) -> bool:
        """Whether a drain keeps jobs off the node. The drain may still be running, or be done."""
        return any(row.reason == DRAINING for row in self.no_schedule)

    @property
    def is_unresponsive(self) -> bool:
        """Whether the node is silent or lost, even if it is known to be gone for good."""
        return self.phase in UNRESPONSIVE_PHASES

    @property
    def is_missing(self) -> bool:
        """Whether the node is unresponsive but has not been given up, so that its jobs may still be running."""
        return self.is_unresponsive and not self.given_up

    @property
    def is_unheard(self) -> bool:
        """Whether the node has not connected since the server started. Its phase may still be `running`."""
        ready = conditions.find(self.conditions, "Ready")
        return ready is not None and ready.reason == UNHEARD

    @property
    def is_out_of_contact(self) -> bool:
        """Whether nothing is known about the node's current state, whichever side has been down."""
        return self.is_unresponsive or self.is_unheard

    def is_still_unresponsive(self, facts: NodeFacts | None) -> bool:
        """Like `is_unresponsive`, but False as soon as a heartbeat has arrived, before the phase has caught up."""
        has_returned = facts is not None and facts.connected and facts.last_heartbeat > (self.silent_since or 0.0)
        return self.is_unresponsive and not has_returned

    @property
    def is_shutting_down(self) -> bool:
        """Whether the cloud instance is being terminated, and that is not known to be failing."""
        return self.reclaimed or (self.terminate is not None and (self.machine is None or self.machine.trouble is None))


class Node(ManagedResource[NodeSpec, NodeStatus]):
    """A node resource."""

    @property
    def is_available(self) -> bool:
        return is_available(row.reason for row in self.status.no_schedule)

    @property
    def is_unused_spare(self) -> bool:
        """Whether the node is a hot spare on which nothing has started, whether or not it is taken."""
        return self.spec.spare is not None and (self.is_spare or self.is_returnable_spare)

    @property
    def is_returnable_spare(self) -> bool:
        return self.spec.spare is not None and self.status.spare is not None and self.status.spare.returnable

    @property
    def is_spare(self) -> bool:
        """Whether the node is a hot spare that is not taken, and on which nothing has ever started."""
        return self.spec.spare is not None and not (self.status.spare is not None and self.status.spare.consumed)
