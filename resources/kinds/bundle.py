"""Bundle: the unit of submission, one or two copies of a set of jobs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from rmctl.resources.defaults import DEFAULT_POOL
from rmctl.resources.kinds.job_entry import MOST_JOBS, REFUSED_FIELDS, JobEntry
from rmctl.resources.kinds.job_files import MAX_BUNDLE_BYTES, size_problem, total_size
from rmctl.resources.model import Bool, Frozen, Instant, Int, Number, Text, Timestamp, merged_by
from rmctl.resources.resource import Resource, Spec, Status

Flag = Literal["allow", "forbid"]


class ResiliencePolicy(Frozen):
    """Present: a backup copy runs too. The flags are best effort."""

    pool: Text | None = None
    same_node: Flag = "allow"
    same_az: Flag = "allow"
    same_cloud: Flag = "allow"
    essential: Bool = True


class IntraReplicaPlacement(Frozen):
    same_node_default: Bool = False
    same_az: Literal["hard", "soft", "off"] = "soft"


class UpdateRule(Frozen):
    strategy: Literal["backupFirst", "allAtOnce"] = "backupFirst"
    ready_timeout_seconds: Annotated[Number, Field(gt=0)] = 600


class BundleSpec(Spec):
    """Jobs that belong together, run as a primary and, when asked for, as a backup copy elsewhere."""

    refused_fields: ClassVar[Mapping[str, str]] = REFUSED_FIELDS
    pool: Annotated[Text, Field(min_length=1)] = DEFAULT_POOL
    on_launch: Literal["avoidSpare", "allowSpare"] = "avoidSpare"
    override_reservation: Bool = False
    start_date_time: Timestamp | None = None
    resilience_policy: ResiliencePolicy | None = None
    intra_replica_placement: IntraReplicaPlacement = IntraReplicaPlacement()
    priority: Annotated[Int, Field(ge=-1000, le=1000)] = 0
    update: UpdateRule = UpdateRule()
    restarted_at: Timestamp | None = None
    delete_after_seconds: Annotated[Number, Field(ge=0, le=31_536_000)] | None = None
    """Deletes the bundle this long after the last of its jobs has completed or was dropped."""
    jobs: Annotated[
        tuple[JobEntry, ...], Field(min_length=1, max_length=MOST_JOBS, json_schema_extra=merged_by("jobName"))
    ]

    @model_validator(mode="after")
    def _jobs(self) -> BundleSpec:
        names = [entry.job_name for entry in self.jobs]
        twice = next((name for name in names if names.count(name) > 1), None)
        if twice is not None:
            raise ValueError(f'jobs: jobName "{twice}" is used twice')
        entries = {member: entry for entry in self.jobs for member in entry.members[1:]}
        for index, entry in enumerate(self.jobs):
            other = entries.get(entry.job_name)
            if other is not None:
                taken = f'"{entry.job_name}" is a job of "{other.job_name}", which has count: {other.count}'
                raise ValueError(f"jobs[{index}].jobName: {taken}")
        if len(entries) + len(names) > MOST_JOBS:
            raise ValueError(f"jobs: {len(entries) + len(names)} jobs, since some have a count; at most {MOST_JOBS}")
        for index, entry in enumerate(self.jobs):
            for field, others in (("coLocateWith", entry.co_locate_with), ("separateFrom", entry.separate_from)):
                unknown = next((name for name in others if name not in names), None)
                if unknown is not None:
                    raise ValueError(f'jobs[{index}].{field}: no job "{unknown}" in this bundle')
        return self

    @model_validator(mode="after")
    def _size_of_files(self) -> BundleSpec:
        sizes = [total_size(entry.files) for entry in self.jobs]
        problem = size_problem(sum(sizes), MAX_BUNDLE_BYTES)
        if problem is not None:
            raise ValueError(f"jobs[{sizes.index(max(sizes))}].files: {problem}")
        return self

    @property
    def replica_count(self) -> int:
        return 1 if self.resilience_policy is None else 2


class JobCounts(Frozen):
    total: int = 0
    running: int = 0
    waiting: int = 0
    dormant: int = 0
    dropped: int = 0
    completed: int = 0
    moving: int = 0
    scheduled: int = 0
    """Those that run by the clock; of the other numbers, only `total` and `moving` count them."""


class MemberCounts(Frozen):
    """Of an entry with `count`, over both copies."""

    wanted: int
    ready: int


class Rollout(Frozen):
    phase: Literal["idle", "backup", "primary", "all", "stopped"] = "idle"
    updated: int = 0
    total: int = 0
    since: Instant | None = None
    """When the backup copy began to change."""
    target: str = ""
    """What is rolled out: a digest of what every job is to run."""


class Broken(Frozen):
    since: Instant
    reason: str
    job: str


class BundleStatus(Status):
    state: Literal["live", "deleting", "broken"] = "live"
    replica_count: int = 0
    jobs: JobCounts = JobCounts()
    members: dict[Text, MemberCounts] = Field(default_factory=dict)
    """By the name of each entry with `count`."""
    uses: tuple[Text, ...] = ()
    """The jobs whose addresses its jobs use: `db`, `shop/db`, and `web.all` for every job of an entry."""
    rollout: Rollout = Rollout()
    broken: Broken | None = None
    delete_at: Instant | None = None


class Bundle(Resource[BundleSpec, BundleStatus]):
    """A bundle as it was read."""
