"""Node: one machine that can run jobs, registered by its agent or provisioned by a tier."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.kinds.pool import InstanceShape, Machine, RootVolume
from rmctl.resources.model import Bool, Frozen, Instant, Number, Text
from rmctl.resources.resource import Resource, Spec, Status

NodePhase = Literal["prospective", "booting", "running", "silent", "stopping", "terminated", "released", "lost"]


class SpareSpec(Frozen):
    """The settings of a hot spare."""

    warm_for: tuple[Text, ...] = ()
    """The templates whose images the node pulls in advance."""
    reserved_for: tuple[Text, ...] = ()
    """The templates whose jobs prefer this node."""
    exclusive: Bool = False
    """Keep out the jobs of all other templates, unless their bundle sets `overrideReservation`. Requires
    `reservedFor`."""


class Taint(Frozen):
    """A restriction on the work that a node accepts."""

    key: Literal["dedicated"]
    """The type of the taint. `dedicated` reserves the node for one tenant."""
    value: Text
    """The tenant, as a reservation's `tenant` names it."""


class InstanceDescription(Frozen):
    """The instance that an elastic tier launches for a node, as the tier described it at that time."""

    shape: InstanceShape
    """The instance type, with its size and price."""
    flexible: Bool | None = None
    """Whether the launch request chooses the size, as with OCI's flexible shapes. Unset if that is unknown."""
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
    provider: Literal["aws", "oci", "agent"] = "agent"
    """The cloud in which rmctl launched the instance, or `agent` for a machine that joined on its own."""
    instance_type: Text | None = None
    """The provider's instance type."""
    region: Text | None = None
    """The cloud region."""
    zone: Text | None = None
    """The failure domain, for rules such as `sameAz`. Defaults to the zone that the agent reports."""
    subnet: Text | None = None
    """The subnet in which the instance is launched."""
    instance: InstanceDescription | None = None
    """What rmctl launched for this node. Set by rmctl."""
    cordoned: Bool = False
    """Schedule no new jobs on the node. Running jobs stay."""
    cordon_reason: Text | None = None
    """Why the node is cordoned, for people."""
    utilization_cap: Annotated[Number, Field(gt=0, le=1)] | None = None
    """The fraction of the node's CPU capacity that can be allocated. Defaults to 1."""
    spare: SpareSpec | None = None
    """Makes the node a hot spare until it receives its first job."""
    taints: tuple[Taint, ...] = ()
    """Restrictions on the work that the node accepts. A dedicated node takes only its tenant's reservations and their
    jobs, and node services."""


class Amount(Frozen):
    """One resource of a node."""

    total: float = 0
    """The amount that the node has."""
    cap: float = 0
    """The amount that can be allocated."""
    reserved: float = 0
    """The amount that is allocated."""
    free: float = 0
    """The amount that is still available; never negative."""


class Gpu(Frozen):
    """One GPU of a node."""

    index: int
    """The GPU's index on the node, from 0."""
    id: str
    """The device ID, normally the GPU's UUID."""
    model: str | None = None
    """The GPU model, such as `H100`."""
    healthy: bool = True
    """Whether the GPU can take new jobs."""
    reserved: float = 0
    """The allocated share of the GPU, from 0 to 1."""


class NoSchedule(Frozen):
    """One reason why a node accepts no new jobs."""

    reason: str
    """The reason, such as `cordoned`, `draining`, `unreachable` or `dedicated=TENANT`."""
    by: str = ""
    """What imposed it, such as `spec` for a cordon. Empty if it follows from the node's own state."""
    since: Instant = 0.0
    """When it began to apply."""


class Rejection(Frozen):
    """A job start that the node's agent refused."""

    at: Instant
    """When the agent refused it."""
    job: str
    """The job that was to start."""
    reason: str
    """The agent's error message."""


class Unhealthy(Frozen):
    """Why a node is excluded from scheduling as unhealthy."""

    since: Instant
    """When the node became unhealthy."""
    reason: Literal["Rejections", "BlackHole"]
    """`Rejections`: the agent refused too many starts. `BlackHole`: three different jobs exited immediately on this
    node and then ran elsewhere."""
    message: str
    """The details, for people."""


class Terminate(Frozen):
    """A request to terminate a node's instance."""

    issued_at: Instant
    """When termination was requested."""
    reason: str
    """Why the instance is being terminated."""


class SpareStatus(Frozen):
    """The state of a hot spare."""

    consumed: bool = False
    """Whether the spare has received a job, which makes it an ordinary node permanently."""
    warmth: float = 0
    """The fraction of the images of `warmFor` that the node has pulled."""


class NicStatus(Frozen):
    """A network interface."""

    name: str
    """The name of the interface."""
    addresses: tuple[str, ...] = ()
    """Its IP addresses."""
    speed_mbit: int = 0
    """Its link speed in Mbit/s; 0 if unknown."""


class Trouble(Frozen):
    """Why a provider is not launching or terminating an instance."""

    reason: Literal["BadCredentials", "Unreachable", "Throttled", "TerminateFailed"]
    """The class of the error."""
    message: str
    """The provider's last error message."""


class MachineStatus(Frozen):
    """The progress of an instance launch."""

    ordered_at: Instant
    """When the launch was requested."""
    booting_since: Instant | None = None
    """When the provider accepted the launch."""
    problem: str = ""
    """Why the instance will not be ready in time, so that its jobs are scheduled elsewhere."""
    trouble: Trouble | None = None
    """Why calls to the provider are currently failing."""
    unreachable_since: Instant | None = None
    """Since when every attempt to launch the instance has gone unanswered."""


class NodeStatus(Status):
    """The observed state of a node."""

    phase: NodePhase = "prospective"
    """`prospective`: not launched or connected yet. `booting`: waiting for its agent. `running`: sending heartbeats.
    `silent`, `lost`: heartbeats have stopped, as the pool's `disconnect` defines. `terminated`: the provider refused
    the launch. `stopping` and `released` are reserved; see the fields `terminate` and `released`."""
    provider_id: str | None = None
    """The provider's ID for the instance, as REGION/ID."""
    address: str | None = None
    """The address at which the node's jobs are reached, as set by `rmctl agent --address`."""
    zone: str | None = None
    """`spec.zone`, or else the zone that the provider or the agent reports."""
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
    """The node's resources by name: `vcpu` in vCPU, `cores`, and `memory` in MiB."""
    gpus: tuple[Gpu, ...] = ()
    """The node's GPUs."""
    devices_well_since: dict[str, Instant] = Field(default_factory=dict)
    """When each recovering device began to report as healthy, by ID. It is used again after the pool's
    `health.deviceStableMs`."""
    ports: tuple[str, ...] = ()
    """The allocated host ports."""
    images: tuple[str, ...] = ()
    """The container images that are present on the node."""
    capabilities: tuple[str, ...] = ()
    """The capabilities that the agent reports."""
    jobs: tuple[str, ...] = ()
    """The jobs that hold capacity on the node."""
    no_schedule: tuple[NoSchedule, ...] = ()
    """The reasons why the node accepts no new jobs."""
    rejections: tuple[Rejection, ...] = ()
    """The last three job starts that the agent refused."""
    unhealthy: Unhealthy | None = None
    """Why the node is excluded from scheduling as unhealthy."""
    healthy_since: Instant | None = None
    """When the node last recovered. Earlier rejections no longer count."""
    spare: SpareStatus | None = None
    """The state of a hot spare."""
    single_use: str | None = None
    """The job with `singleUse` for which the instance was launched. The instance is terminated after that job."""
    terminate: Terminate | None = None
    """Set once termination of the instance has been requested."""
    released: bool = False
    """Whether a drain has emptied this self-registered node. It is kept, but accepts no jobs until it is uncordoned."""
    silent_since: Instant | None = None
    """When the node fell silent."""
    lost_at: Instant | None = None
    """When the node was declared lost."""
    machine: MachineStatus | None = None
    """The progress of the launch, if rmctl launched the instance."""
    idle_since: Instant | None = None
    """Since when the launched instance has had no jobs. The tier's `idleSeconds` counts from this time."""
    given_up: bool = False
    """Whether an operator has declared with `rmctl node lost` that the node will not return."""


class Node(Resource[NodeSpec, NodeStatus]):
    """A node as it was read."""

    @property
    def is_spare(self) -> bool:
        """Whether it is kept ready, and has never had a job."""
        return self.spec.spare is not None and not (self.status.spare is not None and self.status.spare.consumed)
