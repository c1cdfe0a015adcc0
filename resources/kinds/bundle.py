"""Bundle: the unit of deployment, consisting of one or two replicas of a set of jobs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, ClassVar, Literal

from pydantic import AfterValidator, BeforeValidator, Field, model_validator

from rmctl.resources.defaults import DEFAULT_POOL
from rmctl.resources.errors import InvalidField
from rmctl.resources.field_uses import Declared, Use
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.failover import Active, Failover, Role
from rmctl.resources.kinds.job_entry import (
    MAX_JOBS_PER_BUNDLE,
    MAX_VOLUMES,
    REFUSED_FIELDS,
    JobEntry,
    VolumeName,
    check_volume_name,
)
from rmctl.resources.kinds.job_fields.files import MAX_BUNDLE_BYTES, size_problem, total_size
from rmctl.resources.kinds.replica_data import ReplicaData
from rmctl.resources.kinds.rollout import (
    CANARY_WATCH_SECONDS,
    RolloutProgress,
    TrafficBaseline,
    TrafficVerdict,
    UpdatePolicy,
)
from rmctl.resources.kinds.route import RouteEntry
from rmctl.resources.kinds.version_record import VersionRecord
from rmctl.resources.model import Bool, Frozen, Instant, Int, Number, Text, Timestamp, duplicates, merged_by
from rmctl.resources.names import VOLUME_RULE, volume_name
from rmctl.resources.quoting import quoted
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.resource import ManagedResource, Spec, Status

Flag = Literal["allow", "forbid"]
Claim = tuple[Literal["route", "address"], str]


class ResiliencePolicy(Frozen):
    """Placement rules for the backup replica."""

    pool: Text | None = None
    """The pool for the backup replica. Defaults to the bundle's pool."""
    same_node: Flag = "forbid"
    """`forbid` keeps the backup off the primary's nodes, if possible, even if that launches an instance."""
    same_az: Flag = "allow"
    """`forbid` keeps the backup out of the primary's zones, if possible."""
    same_cloud: Flag = "allow"
    """`forbid` keeps the backup away from the primary's cloud providers, if possible."""
    both_interruptible: Flag = "allow"
    """`forbid` keeps one replica off interruptible tiers such as spot, if possible, even if that costs more."""
    essential: Bool = True
    """If false, a permanent job failure in the backup replica does not mark the bundle as broken."""

    @property
    def rules(self) -> dict[str, Flag]:
        """The placement rules that the manifest states, by field name."""
        return self.model_dump(by_alias=True, exclude_unset=True, exclude={"pool", "essential"})


class IntraReplicaPlacement(Frozen):
    """Placement of a replica's jobs relative to each other."""

    same_node_default: Bool = False
    """Co-locate all jobs that set neither `coLocateWith` nor `separateFrom`."""
    same_az: Literal["hard", "soft", "off"] = "soft"
    """Whether the jobs of a replica must share a zone (`hard`), prefer to (`soft`), or need not (`off`). With `off`, a
    service's new cloud instance is launched in the zone that has the fewest members of its entry."""


class UpdateRule(UpdatePolicy):
    """How a change is rolled out."""

    strategy: Literal["backupFirst", "allAtOnce"] = "backupFirst"
    """`backupFirst` updates the backup replica and waits until it is ready before updating the primary; the jobs of an
    entry with `count` are updated in rollout batches. `allAtOnce` updates all jobs concurrently."""
    ready_timeout_seconds: Annotated[Number, Field(gt=0)] = 600
    """The rollout halts if the updated jobs do not become ready within this time."""
    halt_on_errors: Bool | None = None
    """Whether to halt if the updated jobs fail clearly more of their routes' requests than the old ones. Defaults to
    true, which also covers the first three minutes of a canary pause."""


def _stored_volume_name(name: str) -> str:
    if (stored := volume_name(name)) is None:
        raise ValueError(f"{quoted(name)} is not a volume's name; {VOLUME_RULE}")
    return stored


class BundleVolume(Frozen):
    """A volume that the jobs of a replica share. A string is short for `{name: STRING}`."""

    name: VolumeName
    """The name under which the jobs mount the volume."""
    use: Annotated[Text, AfterValidator(_stored_volume_name)] | None = None
    """An existing volume of the project to mount, instead of BUNDLE/ROLE/NAME."""


def _named_volume(value: object) -> object:
    return {"name": check_volume_name(value)} if isinstance(value, str) else value


def end_problem(start: float | None, end: float | None) -> str | None:
    if start is None or end is None or start < end:
        return None
    return f"must be after startDateTime ({rfc3339(start)}), got {rfc3339(end)}"


class BundleSpec(Declared, Spec):
    """A set of jobs that are deployed together, as a primary replica and an optional backup replica."""

    refused_fields: ClassVar[Mapping[str, str]] = REFUSED_FIELDS
    pool: Annotated[Text, Field(min_length=1), Use("nextStart", "revert", to_agent=True)] = DEFAULT_POOL
    """The pool in which the jobs run."""
    on_launch: Annotated[Literal["avoidSpare", "allowSpare"], Use("nextStart", "revert")] = "avoidSpare"
    """Whether a job's first placement avoids hot spares (`avoidSpare`) or treats them like any other node
    (`allowSpare`)."""
    override_reservation: Annotated[Bool, Use("nextStart", "revert")] = False
    """Allow the jobs to use exclusive hot spares that are reserved for other templates."""
    start_date_time: Annotated[Timestamp | None, Use("nextStart", "revert")] = None
    """The earliest time at which the jobs start. If unset, they start immediately."""
    end_date_time: Annotated[Timestamp | None, Use("live", "keep")] = None
    """When the jobs are stopped, with their grace period. They then count as completed."""
    resilience_policy: Annotated[ResiliencePolicy | None, Use("live", "keepInRollout")] = None
    """If set, even to `{}`, a backup replica of all jobs also runs. If the rules cannot all be satisfied, the backup is
    placed so as to violate as few as possible, and the `ResilienceDegraded` condition lists the violations."""
    failover: Annotated[Failover | None, Use("live", "revert")] = None
    """Switch to the standby as soon as the active replica cannot serve, and before an update or a move stops it.
    Requires `resiliencePolicy`. On by default if a job has `routes` or `address`, unless the jobs keep data."""
    intra_replica_placement: Annotated[IntraReplicaPlacement, Use("nextStart", "revert")] = IntraReplicaPlacement()
    """Placement of a replica's jobs relative to each other."""
    network: Annotated[Literal["private", "spread"] | None, Use("restart", "revert", to_agent=True)] = None
    """`private` runs all jobs of a replica on one node. Containers that do not set `container.network` share a network
    on which their job names are host names, and only `requiredHostPorts` are published. `spread` lets the jobs run on
    different nodes. A name then leads to the TCP container ports in `requiredHostPorts`, also those on 127.0.0.1.
    Jobs with a bundle volume or a writable host directory share one node."""
    volumes: Annotated[
        tuple[Annotated[BundleVolume, BeforeValidator(_named_volume, json_schema_input_type=Text | BundleVolume)], ...],
        Field(max_length=MAX_VOLUMES),
        Use("mayRestart", "merge"),
    ] = ()
    """Volumes that belong to the replica rather than to one job. The jobs that mount them share their data, and run on
    one node."""
    persistent_volumes: Annotated[Bool | None, Use("live", "revert", to_agent=True)] = None
    """Whether the jobs' volumes are kept until they are deleted by name. If false, a volume's data is retired when its
    job, its name in `volumes` or the bundle is removed. If unset, the volumes of services are kept, unless the bundle
    has `deleteAfterSeconds`, or belongs to a custom resource other than a Git sync."""
    priority: Annotated[Int, Field(ge=-1000, le=1000), Use("live", "keepInRollout")] = 0
    """Pending jobs with a higher priority are scheduled first. Only `preemptible` jobs are preempted. A smaller job
    that fits is scheduled ahead of one that does not, unless the pool has `queue.backfill`."""
    update: Annotated[UpdateRule, Use("live", "revert")] = UpdateRule()
    """How a change is rolled out."""
    restarted_at: Annotated[Timestamp | None, Use("request", "keep")] = None
    """Set by `rmctl restart`. A later time restarts all jobs except cron jobs and arrays."""
    retried_at: Annotated[Timestamp | None, Use("request", "keep", runtime=True)] = None
    """Set by `rmctl restart --failed`. A later time retries the failed jobs, and the failed tasks of arrays."""
    rerun_at: Annotated[Timestamp | None, Use("request", "keep")] = None
    """Set by `rmctl restart --all`. A later time discards the results of all arrays, and runs their tasks again."""
    delete_after_seconds: Annotated[
        Annotated[Number, Field(ge=0, le=31_536_000)] | None, Use("live", "keepInRollout")
    ] = None
    """Delete the bundle this long after its last job has completed or failed permanently. If unset, the bundle is
    never deleted automatically."""
    jobs: Annotated[
        tuple[JobEntry, ...],
        Field(min_length=1, max_length=MAX_JOBS_PER_BUNDLE, json_schema_extra=merged_by("jobName")),
        Use("mayRestart", "revert"),
    ]
    """The jobs in each replica. The limit of 64 includes the additional jobs created by `count`."""

    @model_validator(mode="after")
    def _jobs(self) -> BundleSpec:
        names = [entry.job_name for entry in self.jobs]
        duplicate = next(iter(duplicates(names)), None)
        if duplicate is not None:
            raise InvalidField("jobs", f'duplicate jobName "{duplicate}"')
        entries = {member: entry for entry in self.jobs for member in entry.members[1:]}
        for index, entry in enumerate(self.jobs):
            other = entries.get(entry.job_name)
            if other is not None:
                message = (
                    f'"{entry.job_name}" clashes with a replica of "{other.job_name}", which has count: {other.count}'
                )
                raise InvalidField(f"jobs[{index}].jobName", message)
        if len(entries) + len(names) > MAX_JOBS_PER_BUNDLE:
            raise InvalidField(
                "jobs", f"must have at most {MAX_JOBS_PER_BUNDLE} jobs including count, got {len(entries) + len(names)}"
            )
        for index, entry in enumerate(self.jobs):
            for field, others in (("coLocateWith", entry.co_locate_with), ("separateFrom", entry.separate_from)):
                unknown = next((name for name in others if name not in names), None)
                if unknown is not None:
                    raise InvalidField(f"jobs[{index}].{field}", f'job "{unknown}" not found in this bundle')
        return self

    @model_validator(mode="after")
    def _end(self) -> BundleSpec:
        if problem := end_problem(self.start_date_time, self.end_date_time):
            raise InvalidField("endDateTime", problem)
        return self

    @model_validator(mode="after")
    def _size_of_files(self) -> BundleSpec:
        sizes = [total_size(entry.files) for entry in self.jobs]
        problem = size_problem(sum(sizes), MAX_BUNDLE_BYTES)
        if problem is not None:
            raise InvalidField(f"jobs[{sizes.index(max(sizes))}].files", problem)
        return self

    @model_validator(mode="after")
    def _volumes(self) -> BundleSpec:
        for index, volume in enumerate(self.volumes):
            if self.volume_names.count(volume.name) > 1:
                raise InvalidField("volumes", f'duplicate value "{volume.name}"')
            if volume.use is not None and self.resilience_policy is not None:
                problem = "cannot be combined with resiliencePolicy, because both replicas would write to one volume"
                raise InvalidField(f"volumes[{index}].use", problem)
        return self

    @model_validator(mode="after")
    def _traffic(self) -> BundleSpec:
        if self.failover is not None and self.failover.enabled and self.resilience_policy is None:
            raise InvalidField("failover", "requires resiliencePolicy, which adds the replica to switch to")
        seen: set[Claim] = set()
        for field, claim in self.claims():
            if claim in seen:
                raise InvalidField(field, f'"{claim[1]}" is already used in this bundle')
            seen.add(claim)
        return self

    def claims(self) -> Iterator[tuple[str, Claim]]:
        """Yield each host, port and address that the bundle uses, with its field."""
        for index, entry in enumerate(self.jobs):
            for number, route in enumerate(entry.routes):
                yield f"jobs[{index}].routes[{number}].{route.claim_field}", ("route", route.claim)
            if entry.address is not None:
                yield f"jobs[{index}].address", ("address", entry.address)

    def routes(self) -> Iterator[tuple[str, RouteEntry]]:
        """Yield each entry's routes, with their fields."""
        for index, entry in enumerate(self.jobs):
            for number, route in enumerate(entry.routes):
                yield f"jobs[{index}].routes[{number}]", route

    def end_of(self, name: str) -> str | None:
        """Return the named entry's `endDateTime`, which defaults to the bundle's."""
        own = next((entry.end_date_time for entry in self.jobs if entry.job_name == name), None)
        return own or (None if self.end_date_time is None else rfc3339(self.end_date_time))

    @property
    def volume_names(self) -> tuple[str, ...]:
        return tuple(volume.name for volume in self.volumes)

    @property
    def entries_at_zero(self) -> tuple[str, ...]:
        """The names of the entries with `count: 0`."""
        return tuple(entry.job_name for entry in self.jobs if entry.count == 0)

    @property
    def replica_count(self) -> int:
        return 1 if self.resilience_policy is None else 2


class JobCounts(Frozen):
    """Job totals across both replicas."""

    total: int = 0
    """All jobs, including those that have not been created yet."""
    running: int = 0
    """Jobs that are running and ready."""
    waiting: int = 0
    """Jobs that are waiting for a node."""
    dormant: int = 0
    """Jobs that are stopped, or waiting for `rmctl start`."""
    dropped: int = 0
    """Jobs that have failed."""
    completed: int = 0
    """Jobs that have exited successfully."""
    moving: int = 0
    """Jobs that are migrating to another node."""
    scheduled: int = 0
    """Cron jobs. They are also counted in `total` and `moving`, but not in the other totals."""


class MemberCounts(Frozen):
    """Totals for an entry with `count`, across both replicas."""

    wanted: int
    """The desired number of jobs."""
    ready: int
    """The number of those jobs that are ready."""


class Rollout(RolloutProgress):
    """The progress of the latest change."""

    phase: Literal["idle", "backup", "primary", "all", "stopped"] = "idle"
    """`backup`, `primary` and `all` indicate which jobs are being updated. `stopped` means that the rollout has failed,
    and `idle` that no rollout is in progress."""
    updated: int = 0
    """The number of jobs that are running the new spec."""
    total: int = 0
    """The total number of jobs in the rollout."""
    first: Role = "backup"
    """The replica that `backupFirst` updates first. With `failover`, it is the standby when the rollout began."""
    traffic: dict[Text, TrafficVerdict] = Field(default_factory=dict)
    """The verdict on each updated entry that has a host route. It stays until the bundle is changed again."""
    baselines: dict[Text, TrafficBaseline] = Field(default_factory=dict)
    """What each of those entries is compared with once it has no old job left. Empty once the counting has ended."""
    unreachable: str = ""
    """Describes a ready job that the rollout is waiting for, because the edge cannot connect to it."""
    counted_until: Annotated[Instant | None, Field(exclude=True)] = None
    """Unused. 0.7.0 stored it."""

    @property
    def is_condemned(self) -> bool:
        """Whether real traffic has halted the rollout, which then lasts even if every job is updated and ready."""
        return any(verdict.outcome == "Worse" for verdict in self.traffic.values())

    def counts_requests(self, now: float) -> bool:
        """Return True if new counts from the edge may change `traffic`."""
        if not self.baselines or self.is_condemned or self.fallen_back:
            return False
        return self.suspended is None or not self.is_paused or now < self.suspended.since + CANARY_WATCH_SECONDS


class Broken(Frozen):
    """The failure that caused a bundle to be marked as broken."""

    since: Instant
    """When the bundle was marked as broken."""
    reason: str
    """Why the job has failed."""
    job: str
    """The essential job that failed, as BUNDLE/ROLE/JOB."""


class Adjustment(Frozen):
    """A change that does not retry failed jobs, such as `rmctl extend`."""

    generation: int
    """The generation that it created."""
    base: int
    """The latest generation that did retry them."""


class SentLinks(Frozen):
    """What the nodes have been told about a spread network, or about ports that only the edge may reach."""

    digests: dict[Text, Text] = Field(default_factory=dict)
    """A digest of the last command to each node."""
    steps: int = 0
    """The number of commands so far."""
    chosen: tuple[Text, ...] = ()
    """The jobs to which a node may still be sending new connections, because it has been told that they are ready."""


class BundleStatus(Status):
    """The observed state of a bundle."""

    state: Literal["live", "deleting", "broken"] = "live"
    """`broken` means that an essential job has failed permanently. Running jobs continue, but no more are scheduled
    until the bundle is changed or restarted."""
    replica_count: int = 0
    """2 with a backup replica, otherwise 1."""
    jobs: JobCounts = JobCounts()
    """Job totals across both replicas."""
    active: Active | None = None
    """The replica that serves. Unset if the bundle has never had a backup."""
    members: dict[Text, MemberCounts] = Field(default_factory=dict)
    """Totals for each entry with `count`, by entry name."""
    uses: tuple[Text, ...] = ()
    """The jobs whose addresses this bundle references: `db`, `shop/db` in another bundle, or `web.all` for all of an
    entry's jobs."""
    rollout: Rollout = Field(default_factory=Rollout)
    """The progress of the latest change."""
    held: tuple[Text, ...] = ()
    """The jobs that have not received the current spec yet, as BUNDLE/ROLE/JOB."""
    surplus: tuple[Text, ...] = ()
    """The jobs that the spec no longer has, as BUNDLE/ROLE/JOB. They keep running until the others have passed."""
    images: tuple[ImagePin, ...] = ()
    """The resolved image digest for each entry that refers to its image by tag, except cron jobs."""
    versions: tuple[VersionRecord, ...] | None = None
    """The recent versions of each service, newest first. Empty or unset until the first change or crash loop."""
    data: dict[Text, ReplicaData] = Field(default_factory=dict)
    """The bundle volumes of each replica and the node that it is bound to, by role."""
    templates: dict[Text, Int] = Field(default_factory=dict)
    """The generation of each template that this status is based on, by name."""
    broken: Broken | None = None
    """The failure that caused the bundle to be marked as broken. Set while `state` is `broken`."""
    restarted_at: Instant | None = None
    """The latest `spec.restartedAt` so far, even if a later change has removed it from the spec."""
    delete_at: Instant | None = None
    """When the bundle will be deleted because of `deleteAfterSeconds`."""
    adjustment: Adjustment | None = None
    """The latest change that did not retry failed jobs."""
    links: SentLinks | None = None
    """Unset unless a node has had firewall rules for the bundle."""

    @property
    def oldest_generation_in_use(self) -> int:
        """A rollout has a cause until it has finished, so also while it is halted or has fallen back."""
        cause = self.rollout.cause
        return self.observed_generation if cause is None else cause.last_good.generation

    def is_bystander(self, generation: int) -> bool:
        return self.rollout.is_bystander(generation)

    @property
    def has_failed_requests(self) -> bool:
        return any(record.current and record.request_failure for record in self.versions or ())


class Bundle(ManagedResource[BundleSpec, BundleStatus]):
    """A bundle resource."""

    @property
    def history_generation(self) -> int:
        """The latest generation that retries failed jobs."""
        adjustment = self.status.adjustment
        return adjustment.base if adjustment and adjustment.generation == self.generation else self.generation
