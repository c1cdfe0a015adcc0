"""The rows of `GET /workload`, which show who is using the fleet without revealing what they run."""

from __future__ import annotations

from typing import NotRequired, TypedDict

TITLE_ANNOTATION = "rmctl/title"
SINGLETON_ANNOTATION = "sbatch.rmctl/singleton"
"""Asks the server to make a new job wait for the jobs with its title whose IDs are above this one. It is not stored."""
NOTE_PREFIX = "workload.rmctl/"
"""A bundle publishes the annotations with this prefix to everyone who can read the workload."""


class Exit(TypedDict):
    cause: str
    code: int | None
    signal: int | None


class WorkloadTask(TypedDict):
    """A task's latest attempt."""

    index: int
    state: str
    attempt: int
    node: str | None
    startedAt: float | None
    ranSeconds: float | None
    exit: Exit | None
    deadline: NotRequired[float]
    """When a running task has to leave its reservation, if other work needs the node."""
    peakMemoryBytes: NotRequired[int]
    """Only if it is known, and the caller can access the project."""


class WorkloadTasks(TypedDict):
    """An array. The tasks from index `first + issued` on have never been assigned, and have no item."""

    first: int
    total: int
    concurrency: int | None
    issued: int
    running: int
    items: NotRequired[list[WorkloadTask]]


class WorkloadDetails(TypedDict):
    """What only a caller with access to the job's project may know."""

    active: bool
    priority: int
    preemptible: bool
    expectedStartAt: float | None
    """From the job's nomination or its `startDateTime`."""
    expectedNodes: list[str]
    cpuSeconds: float
    """The total of the instances that have exited. For an array, that covers all of its tasks."""
    peakMemoryBytes: int


class WorkloadRow(TypedDict):
    """One job. Times are in Unix seconds, and requests are per job or per task.

    To a member, a job outside personal projects is anonymous: its project, name, user, title and notes are empty.
    """

    id: int | None
    """The number that `generateName` gave the job's bundle."""
    project: str
    name: str
    """BUNDLE.ROLE.JOB."""
    user: str
    title: str
    notes: dict[str, str]
    pool: str
    phase: str
    reason: str
    """The reason of the job's Ready condition, or the more specific `ProjectLimit` or `NodeUnavailable`."""
    closedBy: NotRequired[str]
    """`Reservation` or `Maintenance`, if that is what a waiting job is waiting for."""
    finite: bool
    """False for a service or a cron job."""
    verdict: str
    """Why the job will not run again, such as `TimeLimit`."""
    attempt: int
    exit: Exit | None
    """How the latest attempt that has ended did so."""
    createdAt: float
    startedAt: float | None
    endedAt: float | None
    timeLimitSeconds: float | None
    vcpu: float
    memoryMiB: int
    gpus: float
    nodes: list[str]
    exclusive: bool
    """True if it keeps other jobs off its nodes."""
    gangSize: int | None
    rank: int
    tasks: WorkloadTasks | None
    details: WorkloadDetails | None


class BookingRow(TypedDict):
    """A reservation's part of one node, or a node's maintenance. It is as anonymous as its project's jobs."""

    kind: str
    project: str
    name: str
    pool: str
    node: str
    gpus: int
    start: float | None
    end: float | None
    reason: NotRequired[str]
    """Why the node is being drained, for a caller who may read the drain."""
    fault: NotRequired[str]
    """What has failed on the node, and what is still usable."""
    usableGpus: NotRequired[int]
    unusedSeconds: NotRequired[float]
    """For how long no job has used the reservation."""
    releasesAt: NotRequired[float]
    """When the pool releases it, unless a job uses it."""
