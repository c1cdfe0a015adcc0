"""A pool's `queue`: its settings and their validation, and the queue state of pools, jobs and reservations."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

from pydantic import AfterValidator, Field

from rmctl.resources.counted import MISSPELLINGS
from rmctl.resources.devices import CLASS
from rmctl.resources.model import Bool, BrokenRule, Frozen, Instant, Int, Number, Text
from rmctl.resources.names import label_problem
from rmctl.resources.quantities import milli
from rmctl.resources.quoting import printable, quoted

EVERY_PROJECT = "*"
VCPU, MEMORY, GPU = "vcpu", "memoryMiB", "gpu"


def _at_most_three_decimals(value: float) -> float:
    milli(value)
    return value


class ProjectPolicy(Frozen):
    """A project's weight and limits in a pool."""

    weight: Annotated[Int, Field(ge=1, le=1000)] | None = None
    """The project's relative share of the pool under `fairShare`. Defaults to the weight of `*`, or 1."""
    limits: dict[Text, Annotated[Number, Field(ge=0, le=1e12), AfterValidator(_at_most_three_decimals)]] = Field(
        default_factory=dict
    )
    """The most that the project's jobs and reservations may hold at one time, by resource: `vcpu`, `memoryMiB`, a
    device class such as `gpu`, or a counted resource. A resource that is not listed has the limit of `*`, if any. In a
    personal project, a shared device counts as a whole one, and an exclusive job as its whole node."""
    max_priority: Annotated[Int, Field(ge=0, le=1000)] | None = None
    """The highest `priority` that a token limited to projects may give the project's bundles. Defaults to that of `*`,
    if any. A member's maximum is always 0."""


NO_POLICY = ProjectPolicy()


class MemberReservations(Frozen):
    """The limits on the reservations that members make for themselves."""

    max_duration_seconds: Annotated[Int, Field(ge=1, le=365 * 86_400)]
    """The longest reservation, including its extensions."""
    horizon_seconds: Annotated[Int, Field(ge=0, le=365 * 86_400)]
    """How far ahead a reservation may start."""
    max_gpu_hours: Annotated[Number, Field(gt=0, le=1e9)]
    """The most GPU-hours that may remain in one member's reservations, including the pending ones."""
    max_unused_seconds: Annotated[Int, Field(ge=1, le=365 * 86_400)] | None = None
    """Release a member's active reservation once no job has used it for this long. If unset, none is released."""


class QueuePolicy(Frozen):
    """How jobs and reservations wait for a pool's capacity."""

    backfill: Bool = False
    """Hold capacity for the first jobs in the pool queue. Others may use it only if their time limit ends first."""
    fair_share: Bool = False
    """Among jobs of equal priority, start those of the project with the smallest share first."""
    half_life_hours: Annotated[Number, Field(ge=1, le=30 * 24)] | None = None
    """Let `fairShare` count past GPU and vCPU usage too, whose weight halves in this time. If unset, only current
    allocations count."""
    projects: dict[Text, ProjectPolicy] = Field(default_factory=dict)
    """Weights and limits by project name. The entry `*` supplies the defaults for each project."""
    max_time_seconds: Annotated[Number, Field(ge=1, le=365 * 86_400)] | None = None
    """The default and the maximum `timeLimitSeconds` of members' jobs. An operator can extend a job beyond it.
    If set, each new attempt of such a job goes to the back of the queue."""
    memory_mib_per_vcpu: Annotated[Int | None, Field(alias="memoryMiBPerVcpu", ge=1, le=1024**2)] = None
    """The memory that a member's job gets per vCPU if it requests none. An exclusive job has all of its node's."""
    member_reservations: MemberReservations | None = None
    """Lets members reserve GPUs. If unset, only operators can reserve for them."""

    def weight_of(self, project: str) -> int:
        return self.projects.get(project, NO_POLICY).weight or self.projects.get(EVERY_PROJECT, NO_POLICY).weight or 1

    def max_priority_of(self, project: str) -> int | None:
        own = self.projects.get(project, NO_POLICY).max_priority
        return self.projects.get(EVERY_PROJECT, NO_POLICY).max_priority if own is None else own

    def limits_of(self, project: str) -> dict[str, float]:
        return self.projects.get(EVERY_PROJECT, NO_POLICY).limits | self.projects.get(project, NO_POLICY).limits


class NominatedNode(Frozen):
    """The capacity that a nomination holds on one node."""

    node: str
    """The name of the node."""
    vcpu_milli: int = 0
    """CPU capacity, in thousandths of a vCPU."""
    cores: int = 0
    """The number of cores."""
    memory_mib: Annotated[int, Field(alias="memoryMiB")] = 0
    """The amount of memory."""
    resources: dict[str, int] | None = None
    """The amounts of counted resources."""
    devices: dict[str, int] = Field(default_factory=dict)
    """The share of each device, in thousandths, by device ID."""
    ports: tuple[str, ...] = ()
    """The host ports."""
    exclusive: bool = False
    """Whether the whole node is held."""


class Nomination(Frozen):
    """Capacity that backfill keeps other jobs from taking."""

    since: Instant
    """When the nomination was made. Of two nominations with equal priority, the earlier one takes precedence."""
    amounts: dict[str, float]
    """The part of the project's limits that is held, by resource."""
    nodes: tuple[NominatedNode, ...] = ()
    """The capacity that is held on nodes. Empty while the project is at its limit."""
    start: Instant | None = None
    """When the capacity is expected to be free. Unset if that depends on a job without a time limit."""
    seconds: float | None = None
    """How long the capacity will be needed from `start`. Unset without a time limit."""
    victims: dict[str, str] | None = None
    """The instances that are being preempted to free the capacity, by ID, each with its job's name."""


class QueueStatus(Frozen):
    """The state of a queued job or reservation. `rmctl why` computes its position."""

    limit: str | None = None
    """The resource whose project limit it would exceed. Unset if it is waiting for free capacity."""
    nomination: Nomination | None = None
    """The capacity that is held for it."""
    beyond_limit: str | None = None
    """For a preemptible job, the resource whose project limit keeps it from launching an instance or taking a spare."""
    obstacle: str | None = None
    """The reservation or scheduled drain that keeps the job off a node where it would otherwise fit."""


class ProjectStatus(Frozen):
    """A project's use of a pool."""

    name: str
    """The name of the project."""
    share: float = 0
    """The project's largest fraction of the pool's GPUs, vCPUs or memory, divided by its weight. With `halfLifeHours`,
    each fraction is the mean of the current and the past one."""
    weight: int = 1
    """The project's weight."""
    used: dict[str, float] = Field(default_factory=dict)
    """What its jobs and active reservations are charged for, by resource."""
    limits: dict[str, float] = Field(default_factory=dict)
    """The project's limits, by resource."""
    queued_jobs: int = 0
    """The number of its jobs that are queued."""


class PoolQueueStatus(Frozen):
    """The state of a pool's queue."""

    queued_jobs: int = 0
    """The number of jobs that are waiting their turn."""
    unschedulable_jobs: int = 0
    """The number of jobs that could not start even if the pool were empty."""
    projects: tuple[ProjectStatus, ...] = ()
    """The projects that are using the pool or have queued jobs."""


def broken_queue_rules(queue: object) -> Iterator[BrokenRule]:
    """Check `halfLifeHours` and the names. Values of the wrong type are left to field validation."""
    if isinstance(queue, dict) and queue.get("halfLifeHours") is not None and not queue.get("fairShare"):
        yield BrokenRule("queue.halfLifeHours", "requires fairShare: true")
    projects = queue.get("projects") if isinstance(queue, dict) else None
    for name, project in projects.items() if isinstance(projects, dict) else ():
        if name != EVERY_PROJECT and (problem := label_problem(str(name))):
            yield BrokenRule("queue.projects", f'{quoted(name)} is neither "*" nor a project name: {problem}')
        limits = project.get("limits") if isinstance(project, dict) else None
        for resource in map(str, limits) if isinstance(limits, dict) else ():
            meant = MISSPELLINGS.get(resource.lower(), resource)
            if meant != resource or not CLASS.fullmatch(resource):
                expected = f'use "{meant}"' if meant != resource else "expected vcpu, memoryMiB or a device class"
                path = f"queue.projects.{printable(str(name))}.limits"
                yield BrokenRule(path, f"unknown resource {quoted(resource)}: {expected}")
