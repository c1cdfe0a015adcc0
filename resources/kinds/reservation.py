"""Reservation: devices and capacity in a pool, held for a period of time."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, model_validator

from rmctl.resources.device_asks import DeviceAsk
from rmctl.resources.errors import InvalidField
from rmctl.resources.instants import MAX_TIMESTAMP, OUT_OF_RANGE
from rmctl.resources.kinds.pool_queue import GPU, QueueStatus
from rmctl.resources.model import Bool, Count, Frozen, Instant, Int, Text, Timestamp
from rmctl.resources.names import Ref, label_problem
from rmctl.resources.quoting import quoted
from rmctl.resources.records.allocation import holder_names
from rmctl.resources.resource import ManagedResource, Spec, Status

RESERVATION_FINALIZER = "rmctl/bookings"
MAX_DURATION_SECONDS = 100 * 366 * 86400
Phase = Literal["pending", "booked", "active", "expired", "released"]


class Gang(Frozen):
    """Several identical allocations, booked all or nothing."""

    size: Annotated[Int, Field(ge=2, le=256)]
    """The number of allocations."""
    domain: Annotated[Text, Field(min_length=1, max_length=317)] = "fabric.domain"
    """A node label key. If possible, all allocations are placed on nodes that share the same value for it."""


class ReservedAmounts(Frozen):
    """CPU and memory on one node."""

    vcpu_milli: Count = 0
    """CPU capacity, in thousandths of a vCPU."""
    memory_mib: Annotated[Count, Field(alias="memoryMiB")] = 0
    """The amount of memory."""
    cores: Count = 0
    """Logical CPUs for jobs with `requiredCores`. The reservation holds a count, not specific CPUs."""


class ReservationSpec(Spec):
    """Devices, CPU, memory or whole nodes, held for a period of time."""

    pool: Annotated[Text, Field(min_length=1)]
    """The pool to reserve in."""
    holder: Text | None = None
    """The bundle, or the job as BUNDLE/ROLE/JOB, that may use the reservation. Any other value is informational."""
    for_project: Bool = False
    """Let every job of the reservation's project use it, instead of a `holder`. The default in a personal project."""
    shared_with: Annotated[tuple[Text, ...], Field(max_length=32)] = ()
    """Other projects whose jobs may use it, such as `user--ben`, within their own limits. Requires `forProject`."""
    tenant: Text | None = None
    """The tenant whose dedicated nodes the reservation may use."""
    devices: Annotated[tuple[DeviceAsk, ...], Field(max_length=8)] = ()
    """The devices to reserve, all on one node."""
    amounts: ReservedAmounts = ReservedAmounts()
    """The CPU and memory to reserve on the same node. With `forProject`, each defaults to the GPUs' share."""
    start: Timestamp | None = None
    """When the reservation begins. Defaults to the time of booking."""
    end: Timestamp | None = None
    """When the reservation ends; another one may start at that instant. Without `end` or `durationSeconds`, it lasts
    until it is deleted."""
    duration_seconds: Annotated[Int, Field(ge=1, le=MAX_DURATION_SECONDS)] | None = None
    """The length of the reservation. Cannot be combined with `end`."""
    gang: Gang | None = None
    """Book several identical allocations, all or nothing."""
    whole_node: Bool = False
    """Reserve an entire empty node. The node may be cordoned."""
    binding: Literal["host", "node", "kubernetes"] = "host"
    """`host` reserves devices on nodes with the `devices.limits` capability, which all agents with devices have. `node`
    reserves a whole node. `kubernetes` only restricts the reservation to nodes with the `binding.kubernetes`
    capability; rmctl does not talk to Kubernetes."""
    preemptible: Bool = False
    """Allow a reservation with `preempts` to take over this reservation's capacity."""
    preempts: Bool = False
    """Preempt preemptible reservations if there is not enough free capacity and, in a pool with `queue.backfill`,
    preemptible jobs. Cannot be combined with `preemptible`."""
    idempotency_key: Annotated[Text, Field(min_length=1, max_length=255)] | None = None
    """Accepted and ignored: the name already makes a request idempotent."""

    @model_validator(mode="after")
    def _check_request(self) -> ReservationSpec:
        amounts = self.amounts
        if not (self.devices or self.lease or amounts.vcpu_milli or amounts.memory_mib or amounts.cores):
            raise InvalidField("devices", "request at least one device or amount, or set wholeNode: true")
        if self.end is not None and self.duration_seconds is not None:
            raise InvalidField("durationSeconds", "cannot be combined with end")
        if self.start is not None and self.end is not None and self.end <= self.start:
            raise InvalidField("end", "must be after start")
        if self.start is not None and self.start + (self.duration_seconds or 0) > MAX_TIMESTAMP:
            raise InvalidField("durationSeconds", f"the end time {OUT_OF_RANGE}")
        if self.preemptible and self.preempts:
            raise InvalidField("preempts", "a preemptible reservation cannot preempt others")
        if self.for_project and self.holder is not None:
            raise InvalidField("holder", "cannot be combined with forProject, which covers all of the project's jobs")
        if self.shared_with and not self.for_project:
            raise InvalidField("sharedWith", "requires forProject: true")
        for project in self.shared_with:
            if problem := label_problem(project):
                raise InvalidField("sharedWith", f"{quoted(project)} is not a project name: {problem}")
        return self

    @property
    def size(self) -> int:
        """The number of members."""
        return 1 if self.gang is None else self.gang.size

    @property
    def holder_bundle(self) -> str:
        """The name of the bundle that `holder` refers to, or "" if there is none."""
        return (holder_of("", self) or "").partition("/")[2].partition(".")[0]

    @property
    def gpus(self) -> int:
        """The number of GPUs that all members request. A share counts as a whole GPU."""
        return self.size * sum(ask.count or 1 for ask in self.devices if ask.device_class == GPU)

    @property
    def lease(self) -> bool:
        """Whether the reservation takes whole nodes."""
        return self.whole_node or self.binding == "node"


class HeldDevice(Frozen):
    """A reserved device."""

    id: str
    """The device ID."""
    units: int = 1000
    """The reserved share, in thousandths; 1000 is the whole device."""


class Held(Frozen):
    """The part of a reservation that is on one node."""

    node: str
    """The name of the node."""
    devices: tuple[HeldDevice, ...] = ()
    """The reserved devices."""
    amounts: ReservedAmounts = ReservedAmounts()
    """The reserved CPU and memory."""


class Fault(Frozen):
    """Why a reservation's jobs cannot use all that is booked on one node."""

    node: str
    """The name of the node."""
    message: str
    """What has failed or is in the way, and what is still usable. It names no job or project."""
    usable_gpus: int = 0
    """How many of the GPUs that are booked on the node can still be used."""


class Unused(Frozen):
    """The time since a job last used a project's active reservation, not counting waiting jobs and outages."""

    seconds: float = 0.0
    """The time up to `countedAt`."""
    counted_at: Instant | None = None
    """When `seconds` was last updated. Unset while the time does not count."""
    releases_at: Instant | None = None
    """When the pool releases the reservation unless a job uses it. Set once the holder has been warned."""

    def seconds_at(self, now: float) -> float:
        return self.seconds + (0.0 if self.counted_at is None else max(now - self.counted_at, 0.0))


class ReservationStatus(Status):
    """The observed state of a reservation."""

    phase: Phase = "pending"
    """`pending`: waiting for capacity. `booked`: guaranteed, but not started yet. `active`: in effect. `expired`: past
    its end time. `released`: being deleted."""
    allocations: tuple[Held, ...] = ()
    """The reserved resources, by node."""
    start: Instant | None = None
    """The effective start time."""
    end: Instant | None = None
    """The effective end time."""
    victims: tuple[str, ...] = ()
    """The reservations that this one is preempting, listed until their jobs have stopped. Each is NAME, or PROJECT/NAME
    if it is in another project."""
    preempted_by: tuple[str, ...] = ()
    """The reservations that have preempted this one, listed until it is booked again. Same format as `victims`."""
    starts_at: Instant | None = None
    """While preempting `victims`, the time at which this reservation needs their capacity."""
    booked_generation: int = 0
    """The generation of the spec that `allocations` reflects."""
    waiting_since: Instant | None = None
    """When the reservation started waiting for capacity."""
    priority: int = 0
    """The priority with which it waits: its holder's, until it is booked for the first time."""
    queue: QueueStatus | None = None
    """Set while the reservation is queued in a pool with `queue`, or capacity is held for it because of `faults`."""
    preempts_jobs: bool = False
    """Whether `preempts` covers preemptible jobs. False until a reservation from 0.4.0 or earlier is changed."""
    lends: bool | None = None
    """True while preemptible jobs may borrow what the project is not using."""
    faults: tuple[Fault, ...] | None = None
    """Set while the booking cannot be honored in full, and no other capacity fits."""
    unused: Unused | None = None
    """Set while no job is using a project's active reservation. Borrowers do not count."""
    left_behind: tuple[str, ...] | None = None
    """The job instances that stayed on their node when the booking had to move. An extension still covers them."""
    warnings: tuple[str, ...] | None = None
    """The jobs that an extension does not cover, or that were using the booked GPUs already."""


def holder_of(project: str, spec: ReservationSpec) -> str | None:
    """Return the reservation's holder in the form of `Allocation.holder`, or None if no job may use it."""
    if spec.for_project:
        return ",".join(dict.fromkeys((project, *spec.shared_with)))
    holder = (spec.holder or "").removeprefix("bundle/").removeprefix("job/")
    names = holder.split("/")
    return f"{project}/{'.'.join(names)}" if holder and len(names) in (1, 3) else None


def names_as_holder(job: Ref) -> frozenset[str]:
    """Return the names under which a reservation can be held for the job: its project, its bundle and its own."""
    bundle = job.name.partition(".")[0]
    return frozenset((job.project, f"{job.project}/{bundle}", f"{job.project}/{job.name}"))


def is_holder(job: Ref, holder: str | None) -> bool:
    return job.kind == "job" and not names_as_holder(job).isdisjoint(holder_names(holder))


def name_within(project: str, other: Ref) -> str:
    """Return the other reservation's name relative to `project`: NAME, or PROJECT/NAME."""
    return other.name if other.project == project else f"{other.project}/{other.name}"


def ref_within(project: str, name: str) -> Ref:
    """Resolve a name produced by `name_within` back to a reference."""
    other_project, _, bare_name = name.rpartition("/")
    return Ref("reservation", bare_name, other_project or project)


class Reservation(ManagedResource[ReservationSpec, ReservationStatus]):
    """A reservation resource."""

    @property
    def holder(self) -> str | None:
        return holder_of(self.project, self.spec)

    def is_held_for(self, job: Ref) -> bool:
        return is_holder(job, self.holder)

    @property
    def preempts_jobs(self) -> bool:
        return self.spec.preempts and (self.status.preempts_jobs or self.status.observed_generation != self.generation)

    @property
    def is_unbooked(self) -> bool:
        """Whether the reservation is waiting for its first booking."""
        return self.status.phase == "pending" and not self.status.booked_generation and not self.deleting

    @property
    def is_queued(self) -> bool:
        """Whether the reservation needs capacity, because it has no booking or cannot use all of it."""
        return bool(self.status.faults) or (self.status.phase == "pending" and not self.status.allocations)

    @property
    def active_since(self) -> float | None:
        """When the reservation became active, or None if it has not started or has ended.

        The time is preserved while an active reservation is pending again because it has to be rebooked.
        """
        return self.status.start if self.status.phase in ("active", "pending") else None

    @property
    def awaits_jobs(self) -> bool:
        """Whether the reservation has preempted others whose jobs are still stopping."""
        return self.status.phase == "pending" and bool(self.status.allocations)

    def yields_to(self, other: Ref) -> bool:
        """Return True if this reservation has agreed to be preempted by the other one."""
        return self.spec.preemptible and name_within(self.project, other) in self.status.preempted_by

    def window(self, now: float) -> tuple[float, float | None]:
        """Return the start and end if booked now. A reservation that has already started keeps its start time."""
        spec = self.spec
        start = spec.start if spec.start is not None else self.active_since
        if start is None:
            start = now
        return start, spec.end if spec.duration_seconds is None else start + spec.duration_seconds
