"""Job: one replica of a job entry, created by its bundle, and the authoritative record of where it runs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal, Self, get_args

from pydantic import AfterValidator, Field, ValidationInfo, model_validator

from rmctl.resources import conditions
from rmctl.resources.field_uses import Use
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.bundle import BundleSpec, Flag
from rmctl.resources.kinds.drill import DrillMount
from rmctl.resources.kinds.failover import ReplicaState
from rmctl.resources.kinds.job_entry import (
    EntryFields,
    JobEntry,
    Names,
    Requirements,
    SecretKey,
    TimeLimit,
    WholeSecret,
    Work,
    member_name,
)
from rmctl.resources.kinds.job_fields.control import Cancellation, Control
from rmctl.resources.kinds.job_fields.files import JobFile
from rmctl.resources.kinds.job_fields.gang import GangProgress
from rmctl.resources.kinds.job_fields.preemption import PreemptionStatus
from rmctl.resources.kinds.job_fields.probe_trial import ProbeTrial
from rmctl.resources.kinds.job_fields.protection import Protection
from rmctl.resources.kinds.job_fields.references import READY, Place
from rmctl.resources.kinds.job_fields.startup import Startup
from rmctl.resources.kinds.job_fields.survivor import Survivor
from rmctl.resources.kinds.job_fields.tasks import MAX_SLOTS, TaskProgress, Tasks
from rmctl.resources.kinds.job_fields.undeclared_data import UndeclaredData
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.model import Bool, Count, Frozen, Instant, Int, Number, Text, Timestamp
from rmctl.resources.names import Ref, bundle_of
from rmctl.resources.ports import is_edge_only
from rmctl.resources.reasons import meaning_of
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.exits import ExitCause, legacy_cause
from rmctl.resources.records.messages import NOT_READY
from rmctl.resources.records.proxies import PROXY_DRAIN_SECONDS
from rmctl.resources.resource import ManagedResource, Spec, Status

REFUSAL_SECONDS = 3600.0
RETRY_INTERVAL_SECONDS = 300.0
DEFAULT_DRAIN_SECONDS = 30.0
Phase = Literal["dormant", "scheduled", "pending", "starting", "running", "stopping", "backoff", "dropped", "completed"]


class Forbid(Frozen):
    """The primary replica's failure domains that a backup job avoids, if possible."""

    same_node: Flag = "allow"
    """The backup avoids the primary's nodes unless `allow` is stated."""
    same_az: Flag = "allow"
    """`forbid` avoids the primary's zones."""
    same_cloud: Flag = "allow"
    """`forbid` avoids the primary's cloud providers."""
    both_interruptible: Flag = "allow"
    """`forbid` avoids interruptible tiers while the primary uses one."""

    @property
    def avoids_nodes(self) -> bool:
        """The default stays `allow`, which tells a stated `forbid` from an omitted field in every stored spec."""
        return self.same_node == "forbid" or "same_node" not in self.model_fields_set

    @property
    def has_rules(self) -> bool:
        return self.avoids_nodes or "forbid" in (self.same_az, self.same_cloud, self.both_interruptible)


def _unless_scaled_to_zero(active: bool, info: ValidationInfo) -> bool:
    """The stored document keeps what `rmctl start` or `rmctl stop` has chosen, for when the entry is scaled up."""
    return active and not info.data.get("scaled_to_zero")


class JobSpec(EntryFields, Work, Spec):
    """One job of a bundle or node service: its entry merged with its template and its owner's settings."""

    mirrors = (JobEntry, BundleSpec)
    bundle: Annotated[Text, Use("nextStart", "derived", to_agent=True)]
    """The name of the bundle or node service that owns the job."""
    role: Annotated[Literal["primary", "backup"], Use("nextStart", "derived", to_agent=True)]
    """The replica that the job belongs to."""
    index: Annotated[Int, Field(ge=0, le=1), Use("nextStart", "derived", to_agent=True)]
    """The replica index: 0 for the primary, 1 for the backup."""
    pool: Text
    """The pool in which the job runs."""
    job_name: Annotated[Text, Use("nextStart", "derived", to_agent=True)]
    """The last part of BUNDLE/ROLE/JOB. For a node service, the name of the node."""
    member: Annotated[Int, Field(ge=1), Use("nextStart", "derived", to_agent=True)] = 1
    """The job's number within an entry with `count`."""
    template: Text | None = None
    """The name of the template that the job uses, whether or not it exists."""
    files: dict[Text, JobFile] = Field(default_factory=dict)
    """The files that are written before the job starts, by path."""
    requirements: Requirements
    """The resources that the job needs, and its failure policy."""
    scaled_to_zero: Annotated[Bool, Use("live", "derived", runtime=True)] = False
    """Set while the entry has `count: 0`. The job then does not run, whatever `active` says."""
    active: Annotated[Bool, AfterValidator(_unless_scaled_to_zero), Use("live", "derived", runtime=True)] = Field(
        default_factory=lambda data: data["start_mode"] == "auto" and not data["scaled_to_zero"]
    )
    """Whether the job should run. Initially follows `startMode`, and is changed by `rmctl start` and `rmctl stop`."""
    restarted_at: Annotated[Timestamp | None, Use("restart", "derived", runtime=True)] = None
    """Set by `rmctl restart`. A later time restarts the job, or starts a run of a cron job."""
    start_date_time: Timestamp | None = None
    """The earliest time at which the job starts."""
    end_date_time: Timestamp | None = None
    """When the job is stopped, and counts as completed."""
    on_launch: Literal["avoidSpare", "allowSpare"] = "avoidSpare"
    """The bundle's `onLaunch`."""
    override_reservation: Bool = False
    """The bundle's `overrideReservation`."""
    priority: Int = 0
    """The bundle's `priority`."""
    forbid: Annotated[Forbid, Use("nextStart", "derived")] = Forbid()
    """For a backup job, the rules of the bundle's `resiliencePolicy`."""
    same_az: Annotated[Literal["hard", "soft", "off"], Use("nextStart", "derived")] = "soft"
    """The bundle's `intraReplicaPlacement.sameAz`."""
    co_locate_with: Names = ()
    """All jobs in the replica that share this job's node, directly or transitively."""
    separate_from: Names = ()
    """All jobs in the replica that must not share this job's node, regardless of which entry declares the rule."""
    network: Literal["private", "spread"] | None = None
    """The bundle's `network`."""
    host_names: Annotated[dict[Text, tuple[Text, ...]], Use("nextStart", "derived", to_agent=True)] = Field(
        default_factory=dict
    )
    """The host names of every job on the replica's private network, by job name. Empty if this job is not on it."""
    bundle_volumes: Annotated[Names, Use("restart", "derived", to_agent=True)] = ()
    """The bundle's `volumes` that the job mounts."""
    volume_ids: Annotated[dict[Text, Text], Use("nextStart", "derived", to_agent=True, runtime=True)] = Field(
        default_factory=dict
    )
    """The ID of each of `bundleVolumes`, from the bundle's status."""
    used_volumes: Annotated[dict[Text, Text], Use("restart", "derived", to_agent=True)] = Field(default_factory=dict)
    """The `use` of each of `bundleVolumes` that has one."""
    persistent_volumes: Bool = False
    """Whether the bundle states `persistentVolumes: true`."""
    data_node: Annotated[Text | None, Use("nextStart", "derived", runtime=True)] = None
    """The node that holds the replica's data, from the bundle's status."""
    owner: Annotated[Text | None, Use("nextStart", "derived", to_agent=True)] = None
    """For a job of a personal project, the account that it runs as."""
    time_limit_seconds: TimeLimit | None = None
    """How long each attempt may run."""
    gang_size: Annotated[Annotated[Int, Field(ge=1)] | None, Use("restart", "derived", to_agent=True)] = None
    """The number of jobs in the job's gang. Unset unless the entry sets `gang`."""
    address_in_use: Annotated[Bool, Use("nextStart", "derived")] = False
    """Set for a job with `after` if another job in its bundle refers to its address."""
    tasks: Tasks | None = None
    """The job's tasks, if it is an array."""
    count: Annotated[Int, Field(ge=1, le=MAX_SLOTS)] | None = None
    """For an array, the number of tasks that may run concurrently. If unset, as many run as fit."""
    retried_at: Timestamp | None = None
    """Set by `rmctl restart --failed`. A later time requeues an array's failed tasks."""
    rerun_at: Timestamp | None = None
    """Set by `rmctl restart --all`. A later time discards an array's results and runs all its tasks again."""
    images: Annotated[tuple[Text, ...], Use("nextStart", "derived", runtime=True)] = ()
    """The job's `image` and its template's `images`. The scheduler prefers nodes that already have them."""
    image_digest: Annotated[Text | None, Use("nextStart", "derived", runtime=True)] = None
    """The digest that `image` resolves to for this version of the entry. New instances use it, but a running instance
    is not restarted when it changes."""
    exact_image: Annotated[Bool, Use("nextStart", "derived", runtime=True)] = False
    """Set by an undo of the image: the job does not fall back to the tag if its digest is gone."""
    node: Text | None = None
    """The node that the job is pinned to."""
    peers: Annotated[dict[Text, tuple[Place, ...]], Use("live", "derived", runtime=True)] = Field(default_factory=dict)
    """The current addresses of the jobs that this job references, keyed by reference. The job does not start until all
    of them have an address."""
    replica: Annotated[ReplicaState | None, Use("live", "derived", runtime=True)] = None
    """Whether the job's replica is active. Set only for a job that depends on it."""
    failover_seconds: Annotated[Number | None, Use("live", "derived")] = None
    """The bundle's `failover.afterSeconds`, if it has failover."""
    routed: Annotated[Bool, Use("live", "derived")] = False
    """Whether the entry has `routes`."""
    address: Text | None = None
    """The entry's `address`."""
    floating_ip: Annotated[Text | None, Use("nextStart", "derived", to_agent=True, runtime=True)] = None
    """The IP of that address, unless it is an Elastic IP."""
    proxy: Annotated[Text | None, Use("nextStart", "derived", to_agent=True)] = None
    """For a job of the edge, what it serves: `http`, or a port such as `9000/udp`."""
    node_service: Annotated[Bool, Use("nextStart", "derived", to_agent=True)] = False
    """Whether a node service owns the job."""
    drill: Annotated[DrillMount | None, Use("nextStart", "derived", to_agent=True)] = None
    """Set if a volume owns the job, for a restore drill. The job then has no network, and `bundle` does not exist."""
    placing_stopped: Annotated[Bool, Use("live", "derived", runtime=True)] = False
    """Set while the bundle is broken: a running instance continues, but no new one is scheduled."""
    history_generation: Annotated[Count, Use("live", "derived", runtime=True)] = 0
    """The generation of the job's owner. An increase clears the restart history and a terminal failure without
    restarting a running instance."""
    held_generation: Annotated[Count | None, Use("live", "derived", runtime=True)] = None
    """Set while a rollout holds the job at an earlier version: the owner's generation that its spec comes from."""

    @property
    def owner_generation(self) -> int:
        """The number that `rmctl history` has for this spec, or 0 if it is not known."""
        return self.held_generation or self.history_generation

    def secret_keys(self) -> Iterator[tuple[str, SecretKey | WholeSecret]]:
        yield from super().secret_keys()
        for path, file in self.files.items():
            if file.secret is not None and file.key is not None:
                yield f"files.{path}", SecretKey(secret=file.secret, key=file.key)

    @property
    def entry(self) -> str:
        """The name of the bundle entry that the job was created from, such as `web` for its second job, `web-2`."""
        return self.job_name.removesuffix(f"-{self.member}") if self.member > 1 else self.job_name

    @property
    def is_demoted(self) -> bool:
        return self.on_demotion == "restart" and self.is_standby

    @property
    def is_standby(self) -> bool:
        return self.replica is not None and self.replica.state == "standby"

    @property
    def rank(self) -> int:
        """The job's number within its gang, starting at 0."""
        return self.member - 1

    def is_colocated_with(self, other: JobSpec) -> bool:
        """Return True if this job must share a node with another job of its bundle."""
        return other.role == self.role and other.job_name in self.co_locate_with

    @property
    def is_cron(self) -> bool:
        """Whether the job runs on a cron schedule. False for a backup, which would otherwise duplicate every run."""
        return self.schedule is not None and self.role == "primary"

    @property
    def runs_to_completion(self) -> bool:
        """Whether the job does finite work, so a running instance is allowed to finish."""
        is_batch = self.time_limit_seconds is not None or self.tasks is not None or self.gang_size is not None
        return self.run_to_completion or self.interactive or self.is_cron or is_batch

    @property
    def requeues(self) -> bool:
        """Whether the job runs again after an eviction or the loss of its node, even with `onRuntimeFailure: drop`."""
        return self.requeue or self.preemptible

    @property
    def ends_if_preempted(self) -> bool:
        """Whether a stop at a reservation's end would be final, because the job is neither restarted nor requeued."""
        return self.runs_to_completion and self.requirements.on_runtime_failure == "drop" and not self.requeues

    @property
    def states_time_limit(self) -> bool:
        """Whether the job has a time limit that its owner has chosen, and which therefore says how long it needs."""
        return self.time_limit_seconds not in (None, self.default_time_limit_seconds)

    @property
    def shares_replica(self) -> bool:
        """Whether the job runs on the replica's node, because it shares a private network or data with the replica."""
        return self.network == "private" or bool(self.bundle_volumes) or self.keeps_directories

    @property
    def is_on_spread_network(self) -> bool:
        return self.network == "spread" and bool(self.host_names)

    def list_names_of(self, job: str) -> tuple[str, ...]:
        """Return a job's `host_names`, and `web-1` for the first of several members, whose name leads to them all."""
        names, numbered = self.host_names[job], f"{job}-1"
        has_second_member = job in self.host_names.get(member_name(job, 2), ())
        if has_second_member and not any(numbered in taken for taken in self.host_names.values()):
            return (*names, numbered)
        return names

    @property
    def edge_only_mappings(self) -> tuple[str, ...]:
        """The entries of `requiredHostPorts` that `edgeOnlyPorts` refers to."""
        return tuple(port for port in self.requirements.required_host_ports if is_edge_only(port, self.edge_only_ports))

    @property
    def may_run_twice(self) -> bool:
        """Whether the job may run alongside itself under a new name. It must not if both would use the same data."""
        return self.on_disconnect == "replace" and not self.shares_replica and not self.writable_directories

    @property
    def writable_directories(self) -> tuple[str, ...]:
        """The host directories that the job's container may write to."""
        return () if self.container is None else self.container.writable_directories

    @property
    def keeps_image_volumes(self) -> bool:
        """Whether `persistentVolumes` keeps its image's `VOLUME` paths. No two instances can share their data."""
        return self.persistent_volumes and self.migration_strategy == "stopThenStart" and self.tasks is None

    @property
    def own_volumes(self) -> tuple[str, ...]:
        """The named volumes that belong to this job rather than to its replica."""
        names = () if self.container is None or self.drill is not None else self.container.named_volumes
        return tuple(name for name in names if name not in self.bundle_volumes)

    @property
    def volumes(self) -> dict[str, str]:
        """The stored name of each volume that the job mounts, by its name in `container.volumes`."""
        replica = f"{self.bundle}.{self.role}"
        shared = {name: self.used_volumes.get(name, f"{replica}.{name}") for name in self.bundle_volumes}
        return shared | {name: f"{replica}.{self.job_name}.{name}" for name in self.own_volumes}

    @property
    def keeps_directories(self) -> bool:
        """Whether the job writes to a host directory that ties its replica to the node."""
        return bool(self.network and self.writable_directories)

    @property
    def keeps_data(self) -> bool:
        """Whether the job stores data that ties it to its node: a volume, or a directory under a `network`."""
        return bool(self.bundle_volumes) or self.keeps_own_data

    @property
    def keeps_own_data(self) -> bool:
        """Whether the job stores such data outside its bundle volumes."""
        return bool(self.own_volumes) or self.keeps_directories

    @property
    def is_placed_early(self) -> bool:
        """Whether the job is placed before its dependencies are met, because other jobs cannot start until it is."""
        return (self.address_in_use and self.tasks is None) or bool(self.co_locate_with)

    @property
    def max_drain_seconds(self) -> float:
        """The `drainSeconds` in force. The expansion sets the field to 0 for an entry that has only port routes."""
        if not self.routed:
            return PROXY_DRAIN_SECONDS if self.proxy else 0.0
        return DEFAULT_DRAIN_SECONDS if self.drain_seconds is None else self.drain_seconds

    @property
    def max_run_seconds(self) -> float | None:
        """The longest that an attempt's process can live: its time limit plus the stop grace period."""
        return None if self.time_limit_seconds is None else self.time_limit_seconds + self.stop_grace_seconds

    @property
    def stopped_by(self) -> float | None:
        """When the grace period that follows `endDateTime` is over."""
        return None if self.end_date_time is None else self.end_date_time + self.stop_grace_seconds

    @property
    def states_retry(self) -> bool:
        return self.requirements.after_restart_limit == "retry"

    @property
    def retries_until_end(self) -> bool:
        """An end time bounds the cost of a version that never works, and ends the job for whatever waits for that."""
        return self.states_retry and self.end_date_time is not None

    def is_over(self, at: float) -> bool:
        return self.end_date_time is not None and at >= whole_milliseconds(self.end_date_time)


class LastExit(Frozen):
    """How an instance ended."""

    at: Instant
    """When the instance ended."""
    code: int | None = None
    """The exit code, if the process exited."""
    signal: int | None = None
    """The signal number, if the process was killed by a signal."""
    ran_seconds: Number = 0
    """How long the instance ran."""
    node: str = ""
    """The node that the instance ran on."""
    instance_key: str = ""
    """The instance's `instanceKey`."""
    attempt: int = 0
    """The instance's attempt number."""
    reason: str = ""
    """A human-readable cause, such as node loss, if the exit code or signal does not explain the exit."""
    cause: ExitCause = Field(default_factory=lambda data: legacy_cause(data.get("reason", ""), data.get("code")))
    """Why the instance ended, which determines what happens next. The exit code matters only for `exited`. If the
    server stops the instance, the cause is recorded first, and the exit status is added once the node reports it."""

    @classmethod
    def of(cls, row: Instance) -> LastExit:
        return cls(
            at=row.at,
            code=row.code,
            signal=row.signal,
            ran_seconds=row.ran_seconds,
            node=row.node,
            instance_key=row.key,
            attempt=row.attempt,
            reason=row.reason,
            cause=row.cause or legacy_cause(row.reason, row.code),
        )

    @property
    def is_success(self) -> bool:
        """An instance that was stopped may exit with 0 too, without having finished its work."""
        return (self.cause, self.code) == ("exited", 0)


VerdictReason = Literal[
    "Dropped",
    "RestartCeiling",
    "InvalidSpec",
    "TasksFailed",
    "TimeLimit",
    "DependencyFailed",
    "GangFailed",
    "Cancelled",
    "NoPath",
]
DERIVED_VERDICTS: tuple[VerdictReason, ...] = ("DependencyFailed", "GangFailed")
"""The verdicts that follow from another job's failure, and clear when that job is retried."""


class Verdict(Frozen):
    """Why a job has failed."""

    reason: VerdictReason
    """`Dropped`: its `onRuntimeFailure` is `drop`. `RestartCeiling`: it has reached its restart limit. `InvalidSpec`:
    an agent rejected its spec. `TasksFailed`: it is an array with failed tasks. `TimeLimit`: it ran longer than
    `timeLimitSeconds`. `DependencyFailed`: a job in its `after` has failed. `GangFailed`: another member of its gang
    has failed. `Cancelled`: a user has cancelled it. `NoPath`: no node has its `requiredPaths`."""
    message: str
    """A human-readable description of the failure."""
    tier: str | None = None
    """For `RestartCeiling` on a cloud instance, the instance's tier. `rmctl undo` of that tier retries the job."""


class Retry(Frozen):
    """The next try of a service that has reached its restart limit."""

    at: Instant
    """When the try is due, or was."""
    min_ready_seconds: Number = 0
    """How long the try must stay ready to succeed. It has to outlive an earlier instance that was ready and failed."""
    ready_since: Instant | None = None
    """When the try became ready."""
    unproven: bool = False
    """Whether this version has never been ready for a minute. Such a try takes no spare, and launches an instance only
    with `afterRestartLimit: retry`."""


class Blocker(Frozen):
    """The underlying cause of one of a job's conditions, without the job's state or a suggested fix."""

    reason: str
    """The condition's reason, or a more specific one: `NoNodes`, `StartDelayed`, `StartFailed`."""
    message: str
    """A human-readable cause. For `NoFit` and `NodeSilent`, it describes the job's node."""


class Restarts(Frozen):
    """A job's restart history."""

    last_hour: int = 0
    """The number of restarts within the last hour that count against the limit."""
    ceiling: int | None = None
    """The restart limit per hour. Unset for a job that is never restarted, and for a node service."""
    at: tuple[Instant, ...] = ()
    """The times of the restarts that count against the limit."""
    failed: int = 0
    """The total number of restarts after a failure."""
    lost: int = 0
    """The total number of restarts after a node was lost."""
    reclaimed: int = 0
    """The total number of restarts after a provider reclaimed the instance. They do not count against the limit."""
    moved: int = 0
    """The total number of moves to another node, by a migration or a drain. They do not count against the limit."""


class Refusal(Frozen):
    """A node that cannot start the job because a program, image, file, directory or account is missing."""

    node: str
    """The name of the node."""
    reason: str
    """The agent's error message."""
    at: Instant
    """When the agent rejected the start."""
    image: bool = False
    """Whether the node could not pull the image."""
    unshared: bool = False
    """Whether the container mounts a host directory that the agent does not share."""
    path: bool = False
    """Whether one of the job's `requiredPaths` is unavailable on the node."""
    account: bool = False
    """Whether the job's owner lacks a usable account on the node."""
    machine_image: str = ""
    """Set if the node was a new cloud instance: a digest of its image and launch settings. No further instances with
    this digest are launched for the job."""
    repeated: bool = False
    """Whether the node had already rejected the job before."""


class Launch(Frozen):
    """A cloud instance that was launched for a job, or a hot spare that the job took."""

    node: str
    """The name of the instance's node."""
    used_up_at: Instant | None = None
    """When the job needed another node because it had failed on this one or, with `singleUse`, had finished there.
    The instance counts against `limits.machinesPerJobPerHour` for an hour after this time."""
    lost: bool = False
    """Whether the node was lost while running the job. The instance no longer counts once it is known to be gone."""
    spare: bool = False
    """Whether the node was a hot spare, whose replacement is the launch."""


ClosedBy = Literal["Reservation", "Maintenance"]


class TakenFrom(Frozen):
    """The reservation that supplies a job's capacity."""

    name: str
    """The name of the reservation."""
    uid: str
    """The UID of the reservation."""
    until: Instant | None = None
    """When the job may have to leave: the end of the reservation, or of one that directly follows it with the same
    devices. Unset if the job would have its capacity anyway."""


class Run(Frozen):
    """One run of a cron job, including its retries."""

    time: Instant
    """When the run was due, or when `rmctl restart` requested it."""
    requested: bool = False
    """Whether `rmctl restart` requested the run."""
    outcome: Literal["open", "succeeded", "failed", "missed", "stopped"] = "open"
    """The result of the run. `open` means that it is pending or running, and `missed` that it did not start in time."""
    started_at: Instant | None = None
    """When the run started."""
    ended_at: Instant | None = None
    """When the run ended."""
    ran_seconds: Number = 0
    """How long the last attempt ran, as measured on the node."""
    node: str = ""
    """The node that the run was assigned to."""
    failures: int = 0
    """The number of failed attempts."""
    detail: str = ""
    """How the last attempt ended, or why the run did not start or was stopped."""
    replaced: bool = False
    """Whether the run was stopped in favor of the next one, under `overlap: replace`."""
    skipped: int = 0
    """The number of scheduled times that were skipped while this run was active, or missed after it."""


class ServedTimes(Frozen):
    """A range of consecutive scheduled times."""

    first: Instant
    """The earliest one."""
    last: Instant
    """The latest one."""


class Clock(Frozen):
    """The state of a cron job's schedule."""

    next_run_time: Instant | None = None
    """When the next run is due."""
    last_run_time: Instant | None = None
    """When the latest run was due."""
    last_success_time: Instant | None = None
    """When the latest successful run was due."""
    run: Run | None = None
    """The run that is currently pending or running."""
    runs: tuple[Run, ...] = ()
    """The last ten finished runs, newest first."""
    since: Instant = 0
    """The last scheduled time that was run or skipped, or when the schedule was set. Only later times are due."""
    served: tuple[ServedTimes, ...] | None = None
    """The times that do not run again if the clock is set back."""
    timetable: str = ""
    """The cron expression, time zone and `startDateTime` that `since` applies to."""
    restarted_at: Instant | None = None
    """The latest `spec.restartedAt` that has been acted on."""
    suspended: bool = False
    """Whether the schedule is suspended because the job is stopped."""

    @property
    def problem(self) -> Run | None:
        """The most recent run that was not stopped, if it failed or was missed. Otherwise None."""
        last = next((run for run in self.runs if run.outcome != "stopped"), None)
        return None if last is None or last.outcome == "succeeded" else last


MovePhase = Literal[
    "pending",
    "placing",
    "preparing",
    "startingTarget",
    "awaitingTarget",
    "cutover",
    "stoppingSource",
    "done",
    "aborted",
    "lost",
]
MOVE_ENDS: frozenset[str] = frozenset({"done", "aborted", "lost"})


class MoveStep(Frozen):
    """One phase of a move."""

    name: MovePhase
    """The name of the phase."""
    started_at: Instant
    """When the phase began."""
    deadline: Instant | None = None
    """When the phase times out."""


class Move(Frozen):
    """A job's latest move between nodes."""

    migration: str
    """The name of the migration that requested the move. Empty if the move is an update with `overlap`."""
    number: int
    """The sequence number of the move. Agents ignore messages from an earlier move."""
    strategy: Literal["stopThenStart", "overlap", "handover"]
    """The migration strategy in use."""
    steps: tuple[MoveStep, ...]
    """The phases so far, with the current one last."""
    source: str = ""
    """The ID of the old instance. Empty until the move has started."""
    source_node: str = ""
    """The node that the job is leaving."""
    target: str | None = None
    """The ID of the new instance. Unset until a node has been chosen."""
    target_node: str | None = None
    """The node that the job is moving to."""
    gpu_index: int | None = None
    """The index of the new instance's first GPU on its node."""
    reservation: TakenFrom | None = None
    """The reservation that supplies the new instance's capacity."""
    reason: str = ""
    """Why the move is waiting, was aborted, or was lost."""
    ready: bool = False
    """Whether the new instance is ready, so that the old one can stop."""
    pause_at: Instant | None = None
    """With `handover` behind a route, when the old instance is told to pause. The edge has until then to leave it."""
    position_stored: bool = False
    """With `handover`, whether the old instance has paused and reported its position."""
    refused: tuple[str, ...] = ()
    """The migrations that were rejected because this move was in progress."""
    fingerprint: str = ""
    """For an update, the run fingerprint of the new instance."""
    target_unready: bool | None = None
    """True if the move ended as `done` before the new instance was ready."""

    @model_validator(mode="after")
    def _convert_legacy_reason(self) -> Self:
        """Earlier releases stored only the text."""
        if self.reason == NOT_READY and self.phase == "done":
            vars(self)["target_unready"] = True
        return self

    @property
    def is_replacement(self) -> bool:
        return not self.migration

    @property
    def phase(self) -> MovePhase:
        return self.steps[-1].name

    @property
    def is_finished(self) -> bool:
        return self.phase in MOVE_ENDS


DisruptionCause = Literal[
    "update", "restart", "reload", "addresses", "move", "stop", "deletion", "eviction", "schedule"
]


class Permit(Frozen):
    """A job's permission to be unavailable. The entry's other jobs wait while it is held."""

    cause: DisruptionCause
    """Why the job is being disrupted."""
    since: Instant
    """When the permit was acquired."""
    deadline: Instant
    """When the permit expires, even if the job has not become ready again."""
    instance: str
    """The ID of the instance that is being stopped, moved or reloaded."""
    exempt: bool = False
    """Whether the disruption bypassed `update.maxUnavailable`, as `rmctl stop --now` and evictions do."""


DeferralReason = Literal[
    "Busy",
    "LastReady",
    "Active",
    "RunningToCompletion",
    "Protected",
    "NodeSilent",
    "UpdateBlocked",
    "NoFit",
    "NoImage",
    "NoProgram",
    "NoSecret",
    "Pulling",
    "Reloading",
    "FilesRefused",
    "Replacing",
    "Moving",
    "ReplacementFailed",
    "WaitingForJob",
    "DependencyFailed",
    "WaitingForNode",
]


WaitReason = Literal[
    DeferralReason,
    "Capacity",
    "Pool",
    "Agents",
    "Turn",
    "Primary",
    "BundleBroken",
    "Volume",
    "DataLost",
    "Reservation",
    "Gang",
    "Address",
    "Straggler",
    "Edge",
    "Instance",
]
CAPACITY_WAITS: frozenset[WaitReason] = frozenset({"Capacity", "Edge", "NoFit", "NoImage", "NoProgram"})
"""The waits that may end when any node of the pool changes."""


class Wait(Frozen):
    """What a job is waiting for. The job is reconciled when one of the resources changes, and at the deadline."""

    reason: WaitReason
    """`Capacity`: a node that fits. `Pool`: its pool to exist. `Agents`: agents to connect after a server start.
    `Turn`: other jobs to go first. `Primary`: its primary to be scheduled. `BundleBroken`: an essential job to recover.
    `Volume`, `DataLost`: its data. `Reservation`: a booking. `Gang`: the other members. `Address`: a peer's address.
    `Straggler`: the rest of its replica to leave another node. `Instance`: its own instance to start or stop.
    `Edge`: a proxy to stop using its port. The other values are those of `deferred.reason`."""
    on: tuple[str, ...] = ()
    """The resources that the job depends on, such as `node/a` or `job/shop/primary/db`."""
    until: Instant | None = None
    """When the wait ends or is reconsidered, even if nothing has changed."""


class Deferral(Frozen):
    """A change or move that has been postponed. The current instance keeps running in the meantime."""

    cause: DisruptionCause
    """The operation that is postponed."""
    reason: DeferralReason
    """Why it is postponed. `Busy`: another job holds the permit. `LastReady`: no other job of its entry is ready.
    `Active`: its bundle is switching to the standby first. `Protected`: see `protection`.
    `NodeSilent`: its node is not responding. `UpdateBlocked`: a job that would stop with it could not start again.
    `RunningToCompletion`: the current run has not finished. `NoFit`, `NoImage`, `NoProgram`, `NoSecret`: the new
    instance would be unable to start. `Pulling`, `Reloading`, `Replacing`, `Moving`: work is in progress.
    `FilesRefused`, `ReplacementFailed`: the change has failed. `WaitingForJob`, `DependencyFailed`: its `after` is not
    met. `WaitingForNode`: an older instance may still be running on a disconnected node."""
    message: str
    """A human-readable explanation, with a suggested fix."""
    needs: tuple[str, ...] = ()
    """The other jobs of its bundle that must release their capacity, ports or devices before the new instance fits."""
    halted: bool = False
    """Whether the change has failed on a peer or has been superseded, whatever else it is waiting for."""


class Flap(Frozen):
    """A protected job that has stopped being ready less than a minute ago, or is starting again since."""

    since: Instant
    """When the server learned of it. Requests from before this time still wait for the protection."""
    version: str
    """A digest of the job's spec at that time."""
    held_generation: int | None = None
    """The owner's generation at that time, if its rollout had not reached the job yet."""


class FailedReplacement(Frozen):
    """An update by a move whose new instance failed. It is not retried while the old instance is running."""

    fingerprint: str
    """The run fingerprint of the spec that failed."""
    reason: str
    """How the new instance failed."""


class AddedImageVolumes(Frozen):
    """The `VOLUME` paths that an earlier instance of the job did not have."""

    generation: int
    """The job's generation when they appeared."""
    paths: tuple[str, ...]
    """The paths."""


class PendingStop(Frozen):
    """An instance that keeps running until it has left other jobs' ready lists, and its dependents have exited."""

    instance: str
    """The ID of the instance."""
    since: Instant
    """When the instance was removed from the ready lists."""
    waiting_for: tuple[str, ...] = ()
    """The jobs that have not been signalled yet, as BUNDLE/ROLE/JOB, and the routes or address that still use it."""
    signalled_at: Instant | None = None
    """When all of those jobs were confirmed as signalled. The instance is stopped one second later."""
    drains: bool = False
    """Whether the stop will then wait for the instance's open connections."""
    ordered: bool = False
    """Whether the stop waits for the replica's jobs that depend on this one, if they are stopping too."""
    dependents: tuple[str, ...] = ()
    """The jobs that must exit first, as BUNDLE/ROLE/JOB."""
    deadline: Instant | None = None
    """When the instance is stopped even if they have not exited. Unset while its node is disconnected."""


class JobStatus(Status):
    """The observed state of a job."""

    phase: Phase = "pending"
    """`dormant`: stopped, or waiting for `rmctl start`. `scheduled`: waiting for its start time. `pending`: waiting for
    a node. `starting`, `running`, `stopping`: the state of its instance. `backoff`: waiting to restart after a failure.
    `dropped`: failed; see `verdict`. `completed`: exited successfully, or reached its `endDateTime`."""
    node: str | None = None
    """The node that the job is assigned to."""
    tier: str | None = None
    """The tier of that node."""
    zone: str | None = None
    """The zone of that node."""
    address: str | None = None
    """The address of that node."""
    instance_key: str | None = None
    """The name of the current instance: the job's role, followed by `@MIGRATION` if a migration started it."""
    instance_id: str | None = None
    """The ID of the current instance, which changes on every start. Passed to the job as `RM_INSTANCE`."""
    run_generation: int = 0
    """The spec generation that the current run started with."""
    restored_generation: int = 0
    """The generation that the last restore of the server gave the job. Later starts use it as their `runGeneration`."""
    survivor: Survivor | None = None
    """After a restore of the server, a running instance that is not in the backup and has not been adopted yet."""
    run_fingerprint: str = ""
    """A digest of the spec fields that trigger a restart when changed, as they were when the instance started."""
    attempt: int = 0
    """The current attempt number within this run, starting at 1. Passed to the job as `RM_ATTEMPT`."""
    issued: int = 0
    """The highest attempt number issued in this run, including the one for a move's new instance."""
    pid: int | None = None
    """The job's process ID on its node."""
    started_at: Instant | None = None
    """When the current instance started."""
    ready_at: Instant | None = None
    """When the current instance became ready."""
    startup: Startup | None = None
    """Set until an instance with `unhealthyAfterSeconds` has become ready."""
    ports: tuple[str, ...] = ()
    """The host ports that the job holds."""
    peers: dict[Text, Text] = Field(default_factory=dict)
    """The addresses of other jobs that the current instance was started with, keyed by reference."""
    ready_lists: dict[Text, tuple[Place, ...]] = Field(default_factory=dict)
    """The addresses in the current instance's files with `ready: true`, by entry. An address is listed from the time it
    is sent until the instance has been signalled with a list that omits it."""
    proxied: dict[Text, Text] = Field(default_factory=dict)
    """For a job of the edge, the revision of each route that its proxy is known to be using."""
    proxy_targets: dict[Text, dict[Text, Text]] | None = None
    """While a proxy of the edge may be running: by route, each `ADDRESS:PORT/PROTOCOL` that it may send traffic to,
    with a digest of that backend's bundle. The scheduler keeps other bundles away from them."""
    active_instance: str | None = None
    """With `onDemotion: restart`, the latest instance that has run while its replica was active."""
    pending_stops: tuple[PendingStop, ...] = ()
    """The instances that will be stopped once other jobs have reloaded their ready lists, or have exited."""
    hold_until: Instant | None = None
    """Set while the job's routes hold requests for its next instance: when the hold times out."""
    hold_since: Instant | None = None
    """When that hold began."""
    hold_instance: str | None = None
    """The instance whose stop has begun that hold."""
    gpu_index: int | None = None
    """The index of the job's first GPU on its node."""
    devices: tuple[str, ...] = ()
    """The IDs of the devices that the job holds."""
    cpus: str | None = None
    """The logical CPUs that the current instance is pinned to, such as `2-3,6`. Passed to the job as `RM_CPUS`."""
    gpu_problem: str | None = None
    """Names a device of the running instance that has failed, or that an outside process is filling."""
    unpinned_reason: str | None = None
    """Why the current instance is not pinned, although the job has `requiredCores`."""
    listeners: dict[str, Instant] | None = None
    """The TCP addresses that the instance listens on while its routed port is not open, and since when. A container's
    are its inner ones."""
    fallback_directories: dict[str, str] | None = None
    """Where the latest attempt, or any of an array's tasks, started because it could not enter `submitDir`, by node.
    These directories are deleted with the job."""
    reservation: TakenFrom | None = None
    """The reservation that supplies the job's capacity."""
    restarts: Restarts = Restarts()
    """The job's restart history."""
    next_start_at: Instant | None = None
    """When the current backoff ends."""
    last_exit: LastExit | None = None
    """How the previous instance ended."""
    migration: str | None = None
    """The name of the migration that is moving the job."""
    move: Move | None = None
    """The latest move. It is retained until the migration has recorded the outcome and no instance remains to be
    stopped or resumed."""
    moves_made: int = 0
    """The sequence number of the latest move."""
    waiting_since: Instant | None = None
    """When the job started waiting for a node."""
    waited_in_reservation: Instant | None = None
    """The start of its project's latest reservation during which the job has had to wait."""
    closed_by: ClosedBy | None = None
    """What keeps a waiting job off a node, if that is not other jobs."""
    queue: QueueStatus | None = None
    """Set while the job is queued in a pool with `queue`, or is preempting jobs for its move or update."""
    preemption: PreemptionStatus | None = None
    """Set while a preemptible job holds capacity."""
    gang: GangProgress | None = None
    """The job's progress within its gang's attempt."""
    dependencies_met: bool = False
    """Whether `spec.after` has been met for the current run. It is not checked again until the next run."""
    dependencies_seen: tuple[str, ...] = ()
    """While the job is waiting, the entries in `spec.after` that have existed. A missing one has been deleted."""
    plans: int = 0
    """The number of failed scheduling attempts since `waitingSince`."""
    decision: str | None = None
    """The ID of the event that records the latest scheduling decision."""
    consecutive_failures: int = 0
    """The number of consecutive failures, which determines the backoff."""
    consecutive_internal_errors: int = 0
    """The number of consecutive instances that ended with an internal rmctl error, which determines their backoff."""
    owes_restart: bool = False
    """Whether the next start counts against the restart limit."""
    ever_ran: bool = False
    """Whether the job has ever run. If so, `onRuntimeFailure` rather than `onLaunch` governs its use of hot spares."""
    excluded_node: str | None = None
    """The node that the next scheduling attempt avoids, because the job failed or was rejected there."""
    excluded_cause: Literal["failed", "refused", "evicted"] | None = None
    """Why `excludedNode` is avoided: the job failed there, its start was rejected, or a migration evicted it."""
    excluded_reason: str | None = None
    """A human-readable version of `excludedCause`."""
    refusals: tuple[Refusal, ...] = ()
    """The nodes that could not start the job, oldest first. Each is avoided for an hour."""
    machines_at: tuple[Instant, ...] = ()
    """The `usedUpAt` times of `launches`."""
    launches: tuple[Launch, ...] = ()
    """The cloud instances that the job has used up within the last hour, plus the latest one launched for it."""
    crashed_on_spare: str | None = None
    """With `afterRestartLimit: retry`, the hot spare on which the job crashed without a minute of readiness. It avoids
    the other spares until it has been ready for that long."""
    planned_at: Instant | None = None
    """When a scheduling attempt last failed to find a node."""
    image_digest: str | None = None
    """The digest of the image that this run became ready with. It is reused for restarts after a failure."""
    pending_fingerprint: str = ""
    """The `runFingerprint` of a change that is waiting to be applied. After `rmctl stop`, it waits for the exit."""
    kept_generation: int | None = None
    """While a change is pending, the generation whose spec a restart uses unless that change can proceed."""
    kept: bool = False
    """Whether the instance is ready although the job is not: a change is `deferred`, or the job is not reconciled."""
    disruption: Permit | None = None
    """Set while the job is deliberately being stopped, moved or reloaded, until it is ready again or has failed."""
    protection: Protection | None = None
    """Set while `rmctl protect` holds off the job's drains, moves, updates and preemption."""
    flap: Flap | None = None
    """Set while the protection holds although the instance is not ready."""
    deferred: Deferral | None = None
    """Set while a change or move is postponed."""
    failed_replacement: FailedReplacement | None = None
    """Set while the old instance keeps running because its replacement has failed."""
    restarted_at: Instant | None = None
    """The `spec.restartedAt` that the current run started with."""
    files_generation: int = 0
    """The generation whose files were last written for a running instance."""
    next_node: str | None = None
    """The node that has pre-pulled the image for the next run. Cleared once that run is scheduled."""
    awaited_node: str | None = None
    """The booting instance to which the job or its move was last assigned. Until the job runs, it prefers that
    instance to another boot."""
    data_node: str | None = None
    """The node that holds the job's named volumes or `undeclaredData`. The job cannot run on any other node."""
    needs_durable_node: Bool | None = None
    """Set if the job or a co-located job has a persistent volume, which is not created on an interruptible node."""
    undeclared_data: UndeclaredData | None = None
    """Set while data outside its named volumes ties the job to a node."""
    volumes: tuple[str, ...] = ()
    """The stored names of the volumes that the job names, and of its own volumes that it no longer mounts."""
    image_volumes: tuple[str, ...] = ()
    """The `VOLUME` paths of its image at which the job mounts nothing else, as of its last instance."""
    keeps_image_volumes: bool = False
    """Whether that instance keeps them although the job lacks `persistentVolumes`."""
    local_edge_ports: tuple[str, ...] | None = None
    """The host ports that the edge reaches on 127.0.0.1, because the node is its only one and cannot set rules."""
    added_image_volumes: AddedImageVolumes | None = None
    """The last addition to those paths."""
    resuming: bool = False
    """Whether the job was stopped for a volume, a new address or a switch, and may restart on its cordoned node."""
    shares_replica: bool = False
    """Whether the current run uses the replica's private network or a bundle volume."""
    history_generation: int = 0
    """The `spec.historyGeneration` that the restart history belongs to."""
    verdict: Verdict | None = None
    """Why the job has failed. It is not restarted unless `retry` is set."""
    retry: Retry | None = None
    """Set while a failed service is tried again every five minutes."""
    proven_version: str | None = None
    """A digest of the latest version that was ready for a minute, recorded when it stopped being ready."""
    proof_started_at: Instant | None = None
    """When that minute began, if the node's silence, a pause or a deferred change has since reset `Ready`."""
    probe_trial: ProbeTrial | None = None
    """Set while the instance lacks a probe of the spec, and after a failed trial until an instance is ready with it."""
    placed_with: dict[Text, Text] | None = None
    """A digest of each placement field that was set when the latest instance began to run."""
    terminal: str | None = None
    """The verdict as a single string, `REASON: MESSAGE`."""
    cancellation: Cancellation | None = None
    """Set once the job has been cancelled."""
    ends_at: Instant | None = None
    """The `spec.endDateTime` that is in force."""
    ended: bool = False
    """Whether the job has reached `endsAt` without having exited successfully before."""
    requests: tuple[Control, ...] = ()
    """The requests for the job or its running tasks that have not been carried out yet."""
    requeuing: bool = False
    """Whether the job goes to the back of the queue once its instance has stopped, because it was requeued."""
    time_limit_seconds: Number | None = None
    """The time limit that is in force for the running instance. For an array, the lowest of its running tasks."""
    time_limit_pending: str | None = None
    """Why a changed `spec.timeLimitSeconds` is not in force yet."""
    wait: Wait | None = None
    """What the job is waiting for. Its `Ready` condition, `blocker`, `deferred` and `queue` give the details."""
    blocker: Blocker | None = None
    """What is preventing the job from running or stopping."""
    schedule: Clock | None = None
    """The state of the job's schedule. Set only for a cron job in the primary replica."""
    tasks: TaskProgress | None = None
    """The progress of the job's tasks. Set only for an array, which has no single node or instance."""
    extra: dict[str, Text] = Field(default_factory=dict)
    """Reserved; always empty."""

    @model_validator(mode="after")
    def _convert_legacy_texts(self) -> Self:
        """Derive the typed fields for a status that an earlier release stored with only messages.

        The strings here match that release. Do not update them when a current message is reworded.
        """
        fields = vars(self)
        if self.terminal is not None and self.verdict is None:
            prefix, _, message = self.terminal.partition(": ")
            reason = prefix if prefix in get_args(VerdictReason) else "Dropped"
            fields["verdict"] = Verdict.model_validate({"reason": reason, "message": message})
        if self.excluded_reason is not None and self.excluded_cause is None:
            causes = {"recovering from this node": "failed", "refused the start": "refused"}
            fields["excluded_cause"] = causes.get(self.excluded_reason.partition(": ")[0], "evicted")
        if self.schedule is not None:
            runs = (
                run.model_copy(update={"replaced": True}) if run.detail == "by the next run" else run
                for run in self.schedule.runs
            )
            fields["schedule"] = self.schedule.model_copy(update={"runs": tuple(runs)})
        return self

    def recent_refusals(self, now: float) -> tuple[Refusal, ...]:
        return tuple(refusal for refusal in self.refusals if now - refusal.at <= REFUSAL_SECONDS)

    @property
    def next_run_generation(self) -> int:
        """The generation for a new instance's ID. After a restore, the lost database cannot have used it."""
        return max(self.run_generation, self.restored_generation)

    @property
    def has_lingering_move(self) -> bool:
        """Whether a move has ended without a ready new instance. Another migration may be waiting behind it."""
        move = self.move
        return move is not None and (move.phase == "aborted" or (move.is_finished and self.ready_at is None))

    @property
    def cutover_at(self) -> float | None:
        """When a handover from or to the running instance began to pause the output, or will begin to."""
        move = self.move
        if move is None or self.phase != "running" or self.instance_id not in (move.source, move.target):
            return None
        return move.pause_at or next((step.started_at for step in move.steps if step.name == "cutover"), None)

    @property
    def has_slow_start(self) -> bool:
        """Whether the instance has been running for `unhealthyAfterSeconds` without ever being ready."""
        return self.startup is not None and self.startup.state != "starting"

    @property
    def kept_references(self) -> tuple[str, ...]:
        """The keys of the addresses that the kept spec needs."""
        if self.kept_generation is None:
            return ()
        return (*self.peers, *(f"{entry}.{READY}" for entry in self.ready_lists))

    @property
    def next_attempt(self) -> int:
        return max(self.attempt, self.issued) + 1


class Job(ManagedResource[JobSpec, JobStatus]):
    """A job resource."""

    @property
    def generation_name(self) -> str:
        """A job's own generation also counts stops and address changes, so people are shown its owner's."""
        number = self.spec.owner_generation
        return f"generation {number} of {self.belongs_to}" if number else super().generation_name

    def blocker_for(self, reason: str) -> str:
        """Return the blocker message recorded for this condition reason, or "" if there is none."""
        blocker = self.status.blocker
        return blocker.message if blocker is not None and blocker.reason == reason else ""

    def claim_on(self, name: str) -> str:
        """Return the ID that ties the data of a scoped volume, given by its name in the container, to its owner."""
        return self.spec.volume_ids.get(name, self.uid)

    @property
    def is_queued(self) -> bool:
        """Whether the job belongs in its pool's backlog, because it has no node or needs more slots."""
        status = self.status
        return (status.phase == "pending" and not status.node and not self.is_held_back) or (
            status.tasks is not None and status.tasks.needs_slots
        )

    @property
    def cut_short_at(self) -> float | None:
        """The end of the reservation that the job depends on, if that comes before its time limit."""
        status = self.status
        if status.reservation is None or status.reservation.until is None or status.started_at is None:
            return None
        limit = status.time_limit_seconds or self.spec.time_limit_seconds
        until = status.reservation.until
        return until if limit is None or until < status.started_at + limit else None

    @property
    def outlasts_stop(self) -> bool:
        """Whether a service's process is still running after `rmctl stop`."""
        is_service = not self.spec.runs_to_completion and self.spec.schedule is None
        return is_service and not self.spec.active and self.status.phase in ("starting", "running")

    @property
    def is_retried(self) -> bool:
        """Whether the job has failed, but is being tried again or will be."""
        return self.status.retry is not None and self.spec.active

    @property
    def is_held_back(self) -> bool:
        """Whether the job is waiting for something other than capacity, such as another job."""
        ready = conditions.find(self.status.conditions, "Ready")
        return ready is not None and meaning_of("job", ready.reason).holds_back

    @property
    def data_node(self) -> str | None:
        """The node that the job is pinned to because it holds the job's data, or its replica's."""
        return self.status.data_node or self.spec.data_node

    @property
    def names_other_node(self) -> bool:
        """Whether the job cannot start, because its `node` is not the `data_node`."""
        return self.data_node is not None and self.spec.node not in (None, self.data_node)

    @property
    def awaited_data_node(self) -> str | None:
        """The `data_node`, unless the job would start elsewhere once that node is lost."""
        data = self.status.undeclared_data
        if data is None or data.directories or self.spec.keeps_data:
            return self.data_node
        return self.spec.data_node

    @property
    def keeps_image_volumes(self) -> bool:
        """Whether the data in `status.image_volumes` outlives the last instance."""
        return self.spec.keeps_image_volumes or self.status.keeps_image_volumes

    @property
    def volume_node(self) -> str | None:
        """The node that may hold the only copy of the job's named volumes.

        A job is pinned to that node only once it has become ready, but an instance may write data before then.
        """
        status = self.status
        if not self.spec.keeps_data:
            return None
        return self.data_node or status.node or (None if status.last_exit is None else status.last_exit.node)

    @property
    def belongs_to(self) -> Ref:
        """The bundle or node service that created the job."""
        return Ref("node-service", self.spec.bundle) if self.spec.node_service else bundle_of(self.ref)
