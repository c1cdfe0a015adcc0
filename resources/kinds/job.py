"""Job: one copy of one job entry, made by its bundle, and the one record of where it is."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Literal, Self, get_args

from pydantic import Field, model_validator

from rmctl.resources.kinds.bundle import Flag
from rmctl.resources.kinds.job_entry import Names, Requirements, Schedule, SecretKey, Work
from rmctl.resources.kinds.job_files import JobFile
from rmctl.resources.kinds.job_references import Place
from rmctl.resources.model import Bool, Count, Frozen, Instant, Int, Number, Text, Timestamp
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.exits import ExitCause, legacy_cause
from rmctl.resources.resource import Resource, Spec, Status

REFUSAL_SECONDS = 3600.0
Phase = Literal["dormant", "scheduled", "pending", "starting", "running", "stopping", "backoff", "dropped", "completed"]


class Forbid(Frozen):
    """The failure domains of the primary replica that a backup job avoids, if possible."""

    same_node: Flag = "allow"
    """`forbid` avoids the primary's nodes."""
    same_az: Flag = "allow"
    """`forbid` avoids the primary's zones."""
    same_cloud: Flag = "allow"
    """`forbid` avoids the primary's cloud providers."""


class JobSpec(Work, Spec):
    """One job of a bundle or node service: its entry merged with its template and its owner's settings."""

    bundle: Text
    """The name of the bundle or node service that owns the job."""
    role: Literal["primary", "backup"]
    """The replica that the job belongs to."""
    index: Annotated[Int, Field(ge=0, le=1)]
    """The number of the replica: 0 for the primary, 1 for the backup."""
    pool: Text
    """The pool in which the job runs."""
    job_name: Text
    """The last part of BUNDLE/ROLE/JOB. For a node service, the name of the node."""
    member: Annotated[Int, Field(ge=1)] = 1
    """The job's number within an entry with `count`."""
    template: Text | None = None
    """The name of the template that the job uses, whether or not it exists."""
    files: dict[Text, JobFile] = Field(default_factory=dict)
    """The files that are written before the job starts, by path."""
    requirements: Requirements
    """The resources that the job needs, and its failure policy."""
    active: Bool = Field(default_factory=lambda given: given["start_mode"] == "auto")
    """Whether the job should run. Set by `rmctl start` and `rmctl stop`; until then it follows `startMode`."""
    restarted_at: Timestamp | None = None
    """Set by `rmctl restart`. A later time restarts the job, or starts a run of a cron job."""
    start_date_time: Timestamp | None = None
    """The earliest time at which the job starts."""
    schedule: Schedule | None = None
    """When the job runs, if it is a cron job."""
    on_launch: Literal["avoidSpare", "allowSpare"] = "avoidSpare"
    """The bundle's `onLaunch`."""
    override_reservation: Bool = False
    """The bundle's `overrideReservation`."""
    priority: Int = 0
    """The bundle's `priority`."""
    forbid: Forbid = Forbid()
    """For a backup job, the rules of the bundle's `resiliencePolicy`."""
    same_az: Literal["hard", "soft", "off"] = "soft"
    """The bundle's `intraReplicaPlacement.sameAz`."""
    co_locate_with: Names = ()
    """All jobs of the replica that share this job's node, including those linked through other jobs."""
    separate_from: Names = ()
    """All jobs of the replica that must not share this job's node, whichever entry states the rule."""
    exclusive: Bool = False
    """The entry's `exclusive`."""
    single_use: Bool = False
    """The entry's `singleUse`."""
    run_to_completion: Bool = False
    """The entry's `runToCompletion`."""
    images: tuple[Text, ...] = ()
    """The job's `image` and its template's `images`. The scheduler prefers nodes that have them."""
    image_digest: Text | None = None
    """The digest that `image` stands for in this version of the entry. New instances request it; a running one is not
    restarted for it."""
    node: Text | None = None
    """The node that the job is pinned to."""
    peers: dict[Text, tuple[Place, ...]] = Field(default_factory=dict)
    """The current addresses of the jobs that this job references, by reference. The job does not start while one of
    them has none."""
    node_service: Bool = False
    """Whether a node service owns the job."""
    placing_stopped: Bool = False
    """Set while the bundle is broken: a running instance continues, but no new one is scheduled."""
    history_generation: Count = 0
    """The generation of the job's owner. An increase clears the restart history and a terminal failure without
    restarting a running instance."""

    def secret_keys(self) -> Iterator[tuple[str, SecretKey]]:
        yield from super().secret_keys()
        for path, file in self.files.items():
            if file.secret is not None and file.key is not None:
                yield f"files.{path}", SecretKey(secret=file.secret, key=file.key)

    @property
    def entry(self) -> str:
        """The name of its entry: `web` for the job `web-2` if that is member 2."""
        return self.job_name.removesuffix(f"-{self.member}") if self.member > 1 else self.job_name

    @property
    def by_clock(self) -> bool:
        """Whether the job runs at the times of its schedule. A backup does not, or each run would happen twice."""
        return self.schedule is not None and self.role == "primary"

    @property
    def runs_to_completion(self) -> bool:
        """Whether its work has an end, so that a running instance is left to finish."""
        return self.run_to_completion or self.by_clock


class LastExit(Frozen):
    """How an instance ended."""

    at: Instant
    """When the instance ended."""
    code: int | None = None
    """The exit code, if the process exited."""
    signal: int | None = None
    """The number of the signal that killed the process, if one did."""
    ran_seconds: Number = 0
    """How long the instance ran."""
    node: str = ""
    """The node on which it ran."""
    instance_key: str = ""
    """Its `instanceKey`."""
    attempt: int = 0
    """Its attempt number."""
    reason: str = ""
    """The cause in words, if the exit code or signal does not tell it, such as the loss of the node."""
    cause: ExitCause = Field(default_factory=lambda given: legacy_cause(given.get("reason", ""), given.get("code")))
    """Why the instance ended. It decides what follows; the exit code matters only for `exited`. If the server stops
    the instance, the cause is recorded with that decision, and the exit status is added once the node reports it."""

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


VerdictReason = Literal["Dropped", "RestartCeiling", "InvalidSpec"]


class Verdict(Frozen):
    """Why a job is no longer restarted."""

    reason: VerdictReason
    """`Dropped`: its `onRuntimeFailure` is `drop`. `RestartCeiling`: it has reached its restart limit. `InvalidSpec`:
    an agent rejected its spec."""
    message: str
    """What happened, in words."""


class Blocker(Frozen):
    """The cause behind one of a job's conditions, without the job's state or the remedy."""

    reason: str
    """The reason of that condition, or a narrower one: `NoNodes`, `StartDelayed`, `StartFailed`."""
    message: str
    """The cause in words. With `NoFit` and `NodeSilent`, its subject is the job's node."""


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
    """The total number of restarts after the loss of a node."""
    reclaimed: int = 0
    """The total number of restarts after a provider reclaimed the instance. They do not count against the limit."""
    moved: int = 0
    """The total number of moves to another node, by a migration or a drain. They do not count against the limit."""


class Refusal(Frozen):
    """A node that cannot start the job because it lacks its program, its image, a file or a directory."""

    node: str
    """The name of the node."""
    reason: str
    """The agent's error message."""
    at: Instant
    """When the agent refused the start."""
    image: bool = False
    """Whether the node could not pull the image."""
    unshared: bool = False
    """Whether the container mounts a host directory that the agent does not share."""
    machine_image: str = ""
    """Set if the node was a new cloud instance: a digest of its image and launch settings. No instance with the same
    digest is launched for the job."""
    repeated: bool = False
    """Whether the node had refused the job before."""


class Launch(Frozen):
    """A cloud instance that was launched for a job."""

    node: str
    """The name of its node."""
    used_up_at: Instant | None = None
    """When the job needed another node because it had failed on this one, or, with `singleUse`, had finished there.
    For an hour from then, the instance counts against `limits.machinesPerJobPerHour`."""
    lost: bool = False
    """Whether the node was lost under the job. It no longer counts once the instance is known to have ended."""


class TakenFrom(Frozen):
    """The reservation that supplies a job's capacity."""

    name: str
    """The name of the reservation."""
    uid: str
    """The UID of the reservation."""
    until: Instant | None = None
    """When the reservation ends, and the job has to leave it."""


class Run(Frozen):
    """One run of a cron job, including its retries."""

    time: Instant
    """When the run was due, or when `rmctl restart` requested it."""
    requested: bool = False
    """Whether `rmctl restart` requested the run."""
    outcome: Literal["open", "succeeded", "failed", "missed", "stopped"] = "open"
    """The result of the run. `open` means that it is waiting to start or running, and `missed` that it did not start in
    time."""
    started_at: Instant | None = None
    """When the run started."""
    ended_at: Instant | None = None
    """When the run ended."""
    ran_seconds: Number = 0
    """How long its last attempt ran, measured on the node."""
    node: str = ""
    """The node on which it ran."""
    failures: int = 0
    """The number of failed attempts."""
    detail: str = ""
    """How the last attempt ended, or why the run did not start or was stopped."""
    replaced: bool = False
    """Whether the run was stopped for the next one, under `overlap: replace`."""
    skipped: int = 0
    """The number of scheduled times that were skipped while this run was active, or missed after it."""


class Clock(Frozen):
    """The state of a cron job's schedule."""

    next_run_time: Instant | None = None
    """When the next run is due."""
    last_run_time: Instant | None = None
    """When the latest run was due."""
    last_success_time: Instant | None = None
    """When the latest successful run was due."""
    run: Run | None = None
    """The run that is waiting to start or running."""
    runs: tuple[Run, ...] = ()
    """The last ten finished runs, newest first."""
    since: Instant = 0
    """Only later times are due. The last time that was run or skipped, or when the schedule was set."""
    timetable: str = ""
    """The cron expression, time zone and `startDateTime` that `since` belongs to."""
    restarted_at: Instant | None = None
    """The latest `spec.restartedAt` that has been acted on."""
    suspended: bool = False
    """Whether the schedule is suspended because the job is stopped."""

    @property
    def problem(self) -> Run | None:
        """The last run, unless it succeeded. Runs that were stopped say nothing."""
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
    """The name of the migration that requested the move. Empty if an update with `overlap` did."""
    number: int
    """The sequence number of the move. Agents ignore messages from an earlier move."""
    strategy: Literal["stopThenStart", "overlap", "handover"]
    """The migration strategy in use."""
    steps: tuple[MoveStep, ...]
    """The phases so far, with the current one last."""
    source: str = ""
    """The ID of the old instance. Empty until the move has begun."""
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
    refused: tuple[str, ...] = ()
    """The migrations that were refused because this move was in progress."""
    fingerprint: str = ""
    """For an update with `overlap`, the run fingerprint of the new instance."""

    @property
    def is_replacement(self) -> bool:
        return not self.migration

    @property
    def phase(self) -> MovePhase:
        return self.steps[-1].name

    @property
    def over(self) -> bool:
        return self.phase in MOVE_ENDS


DisruptionCause = Literal[
    "update", "restart", "reload", "addresses", "move", "stop", "deletion", "eviction", "schedule"
]


class Permit(Frozen):
    """A job's permission to be unavailable. Other jobs of its entry wait while it is held."""

    cause: DisruptionCause
    """Why the job is being disturbed."""
    since: Instant
    """When the permit was taken."""
    deadline: Instant
    """When the permit expires, even if the job is not ready again."""
    instance: str
    """The ID of the instance that is being stopped, moved or reloaded."""
    exempt: bool = False
    """Whether the disruption ignored `update.maxUnavailable`, as `rmctl stop --now` and an eviction do."""


DeferralReason = Literal[
    "Busy",
    "LastReady",
    "RunningToCompletion",
    "NoFit",
    "NoImage",
    "NoSecret",
    "Pulling",
    "Reloading",
    "FilesRefused",
    "Replacing",
    "Moving",
    "ReplacementFailed",
]


class Deferral(Frozen):
    """A change or move that has not been carried out yet. The current instance keeps running meanwhile."""

    cause: DisruptionCause
    """What is waiting."""
    reason: DeferralReason
    """What it is waiting for. `Busy`: another job's permit. `LastReady`: another job of its entry to become ready.
    `RunningToCompletion`: the end of the current run. `NoFit`, `NoImage`, `NoSecret`: the new instance could not start.
    `Pulling`, `Reloading`, `Replacing`, `Moving`: work in progress. `FilesRefused`, `ReplacementFailed`: the change has
    failed."""
    message: str
    """The reason in words, with what would help."""


class FailedReplacement(Frozen):
    """An update with `overlap` whose new instance failed. It is not tried again while the old instance is running."""

    fingerprint: str
    """The run fingerprint of the spec that failed."""
    reason: str
    """How the new instance failed."""


class PendingStop(Frozen):
    """An instance that keeps running until the jobs with a ready list of its entry have stopped using its address."""

    instance: str
    """The ID of the instance."""
    since: Instant
    """When the instance was withdrawn from the lists."""
    waiting_for: tuple[str, ...] = ()
    """The jobs that have not been signalled yet, as BUNDLE/ROLE/JOB."""
    signalled_at: Instant | None = None
    """When all of them were known to have been signalled. The stop follows a second later."""


class JobStatus(Status):
    """The observed state of a job."""

    phase: Phase = "pending"
    """`dormant`: stopped, or waiting for `rmctl start`. `scheduled`: waiting for its start time. `pending`: waiting for
    a node. `starting`, `running`, `stopping`: the state of its instance. `backoff`: waiting to restart after a failure.
    `dropped`: failed for good. `completed`: exited successfully."""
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
    """The ID of the current instance, which is new at every start. The job receives it as `RM_INSTANCE`."""
    run_generation: int = 0
    """The generation of the spec with which the current run began."""
    run_fingerprint: str = ""
    """A digest of the spec fields whose change restarts the job, as the current instance has them."""
    attempt: int = 0
    """The number of the current start within this run, from 1. The job receives it as `RM_ATTEMPT`."""
    issued: int = 0
    """The highest attempt number issued in this run. The new instance of a move has its own."""
    pid: int | None = None
    """The ID of the job's process on its node."""
    started_at: Instant | None = None
    """When the current instance started."""
    ready_at: Instant | None = None
    """When the current instance became ready."""
    ports: tuple[str, ...] = ()
    """The host ports that the job holds."""
    peers: dict[Text, Text] = Field(default_factory=dict)
    """The addresses of other jobs with which the current instance was started, by reference."""
    ready_lists: dict[Text, tuple[Place, ...]] = Field(default_factory=dict)
    """The addresses in the current instance's files with `ready: true`, by entry. An address is included from when it
    is sent until the instance has been signalled with a list that lacks it."""
    pending_stops: tuple[PendingStop, ...] = ()
    """The instances whose stop is waiting for other jobs to reload their ready lists."""
    gpu_index: int | None = None
    """The index of the job's first GPU on its node."""
    devices: tuple[str, ...] = ()
    """The IDs of the devices that the job holds."""
    cpus: str | None = None
    """The logical CPUs that the current instance is pinned to, such as `2-3,6`. The job receives them as `RM_CPUS`."""
    unpinned_reason: str | None = None
    """Why the current instance is not pinned, although the job has `requiredCores`."""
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
    """When the job began to wait for a node."""
    plans: int = 0
    """The number of scheduling attempts that have found no node since then."""
    decision: str | None = None
    """The ID of the event that records the latest scheduling decision."""
    consecutive_failures: int = 0
    """The number of failures in a row, which determines the backoff."""
    consecutive_internal_errors: int = 0
    """The number of instances in a row that ended with an internal error of rmctl, which determines their backoff."""
    owes_restart: bool = False
    """Whether the next start counts against the restart limit."""
    ever_ran: bool = False
    """Whether the job has ever run. From then on `onRuntimeFailure`, not `onLaunch`, governs its use of hot spares."""
    excluded_node: str | None = None
    """The node that the next scheduling attempt avoids, because the job failed or was refused there."""
    excluded_cause: Literal["failed", "refused", "evicted"] | None = None
    """Why `excludedNode` is avoided: the job failed there, its start was refused, or a migration evicted it."""
    excluded_reason: str | None = None
    """The same in words."""
    refusals: tuple[Refusal, ...] = ()
    """The nodes that could not start the job, oldest first. Each is avoided for an hour."""
    machines_at: tuple[Instant, ...] = ()
    """The `usedUpAt` times of `launches`."""
    launches: tuple[Launch, ...] = ()
    """The instances that the job has used up within the last hour, and the latest one that was launched for it."""
    planned_at: Instant | None = None
    """When a scheduling attempt last found no node."""
    image_digest: str | None = None
    """The digest of the image with which this run became ready. Restarts after a failure reuse it."""
    kept: bool = False
    """Whether the instance is ready, but does not have the latest spec or files yet. `deferred` says why."""
    disruption: Permit | None = None
    """Set while the job is being stopped, moved or reloaded on purpose, until it is ready again or has failed."""
    deferred: Deferral | None = None
    """Set while a change or a move is waiting."""
    failed_replacement: FailedReplacement | None = None
    """Set while the old instance keeps running because its replacement has failed."""
    restarted_at: Instant | None = None
    """The `spec.restartedAt` with which the current run began."""
    files_generation: int = 0
    """The generation whose files were last written for a running instance."""
    next_node: str | None = None
    """The node that has pulled the image for the new run, until that run is scheduled."""
    data_node: str | None = None
    """The node that holds the job's named volumes. The job runs nowhere else."""
    history_generation: int = 0
    """The `spec.historyGeneration` that the restart history belongs to."""
    verdict: Verdict | None = None
    """Why the job is no longer restarted."""
    terminal: str | None = None
    """The verdict as one text, `REASON: MESSAGE`."""
    blocker: Blocker | None = None
    """What keeps the job from running or stopping."""
    schedule: Clock | None = None
    """The state of the job's schedule. Set only for a cron job in the primary replica."""
    extra: dict[str, Text] = Field(default_factory=dict)
    """Reserved; always empty."""

    @model_validator(mode="after")
    def _convert_legacy_texts(self) -> Self:
        """Derive the typed fields of a status that an earlier release stored with texts alone.

        The texts here are frozen: rewording a current message must not change them.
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
    def next_attempt(self) -> int:
        return max(self.attempt, self.issued) + 1


class Job(Resource[JobSpec, JobStatus]):
    """A job as it was read."""

    def blocker_for(self, reason: str) -> str:
        """The cause behind its condition with this reason; empty if none is recorded."""
        blocker = self.status.blocker
        return blocker.message if blocker is not None and blocker.reason == reason else ""

    @property
    def volume_node(self) -> str | None:
        """The node that may hold the only copy of its named volumes.

        A job is bound to that node only once it has been ready, but an earlier instance may have written data too.
        """
        status = self.status
        if self.spec.container is None or not self.spec.container.keeps_data:
            return None
        return status.data_node or status.node or (None if status.last_exit is None else status.last_exit.node)

    @property
    def belongs_to(self) -> str:
        """`bundle/site`: the resource that has created it."""
        return f"{'node-service' if self.spec.node_service else 'bundle'}/{self.spec.bundle}"
