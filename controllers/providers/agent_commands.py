"""The commands sent to agents, and their construction from effect requests.

StartJob, PrepareJob and CheckProgram requests are a `StartRequest`. A StartPreparedJob request contains `instance`. A
StopJob request contains `instance`, plus `graceSeconds` if it overrides the job's grace period, or `warnSeconds`, or
`drainSeconds` and `drainPorts`.
A SignalJob request contains `instance`, the `signal` name and `task`. A SetTimeLimit request has `seconds` instead.
A TryProbes request contains `instance`, and `readiness`, `liveness` or both.

PauseOutput, ApplyPosition and ResumeOutput requests contain `instance` and `move`, the migration's sequence number. In
PauseOutput, `payload` is a message from the new instance. In ApplyPosition, it is the old instance's output position.

A WriteFiles request contains `instance`, `files` in the same form as the job spec, and the `signal` name.

A PullImage request contains `image`. For a job, it also has `project`, `login` (a secret and key), `always`,
and the `files` that have a blob.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from signal import Signals
from typing import Literal

from pydantic.alias_generators import to_camel

from rmctl.controllers.providers.slot_commands import SlotCommand
from rmctl.controllers.providers.volume_commands import CopyCommand
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import Container, Probe
from rmctl.resources.kinds.job_fields.parameters import parameter_text
from rmctl.resources.quantities import milli
from rmctl.resources.records.container_options import SIGNALS
from rmctl.resources.records.copies import CopyRef, Mount
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.effect_kinds import SET_TIME_LIMIT
from rmctl.resources.records.floating import Rank
from rmctl.resources.records.images import name_of
from rmctl.resources.records.links import Links
from rmctl.resources.records.task_rows import TaskRow

SERVER_ONLY_FIELDS = JobSpec.attributes_where(lambda use: not use.to_agent)
"""Job spec fields that are omitted from a start request, so that changing them does not alter its fingerprint."""


@dataclass(frozen=True)
class File:
    """A file to write for a job. If `fill` is set, the node expands the `${…}` references in its text."""

    path: str
    text: str = field(repr=False)
    fill: bool = False
    secret: bool = False
    mask: bool = True
    read_only: bool = False
    blob: str = ""
    """The digest of an archive that the node downloads and unpacks instead of writing `text`."""


@dataclass(frozen=True)
class StartRequest:
    """The stored part of a start command. It references secrets and files, but does not include their contents."""

    project: str
    job: str
    """In the form BUNDLE.ROLE.JOB."""
    job_uid: str
    instance: str
    instance_key: str
    attempt: int
    spec: JobSpec
    devices: tuple[str, ...] = ()
    """The ids of the assigned devices, in the order that the spec requests them."""
    gpu_index: int | None = None
    """The index of the job's first GPU on the node."""
    takes_over: bool = False
    """True if the instance must not produce output until another instance has handed over."""
    pulled: bool = False
    """True if the node has just pulled the image for this run."""
    image_digest: str = ""
    """The image digest that the instance runs. If that is gone, it runs the tag, unless `exact_image` is set."""
    exact_image: bool = False
    run_time: str = ""
    """The scheduled time of a cron run."""
    leader_address: str = ""
    """For a member of a gang, the address of rank 0."""
    leader_port: int | None = None
    after: tuple[str, ...] = ()
    """The jobs of its replica that it depends on, directly or not. A node's shutdown stops them after it."""
    is_first_run: bool = False
    """For a job with `requiredPaths`: its earlier attempts never ran, because nodes have rejected them."""
    owner_generation: int = 0
    """The release that the instance runs, for logs and reports. It is not sent to the agent."""
    stamp: str = ""
    """A `StartStamp` in JSON."""
    routed_ports: tuple[int, ...] = ()
    """The TCP host ports that routes lead to. Until they are open, the agent reports where the instance listens."""
    local_edge_ports: tuple[str, ...] = ()
    """The edge's ports, if they are published only on loopback because the node cannot set rules."""
    keep_image_volumes: bool = False
    """Whether the image's `VOLUME` paths outlive the instance. It is stored only if the spec does not say so."""
    kept_files: tuple[str, ...] = ()
    """The mounted files whose changes outlive the instance."""

    @property
    def image(self) -> str:
        """The reference that the agent receives. Empty for a process."""
        image = self.spec.image or ""
        return f"{name_of(image)}@{self.image_digest}" if self.exact_image and self.image_digest else image

    def to_document(self) -> Document:
        """Defaults are omitted, so a new field does not change the fingerprint of existing effects."""
        values = {key: value for key, slot in _START_FIELDS if (value := getattr(self, slot.name)) != slot.default}
        values["spec"] = self.spec.model_dump(
            mode="json", by_alias=True, exclude_defaults=True, exclude=SERVER_ONLY_FIELDS
        )
        return {key: list(value) if isinstance(value, tuple) else value for key, value in values.items()}


_START_FIELDS = [(to_camel(slot.name), slot) for slot in fields(StartRequest)]


@dataclass(frozen=True, kw_only=True)
class StartJob(StartRequest):
    """The start command as sent: the stored request, plus the contents of its secrets and files."""

    effect: str
    fingerprint: str
    prepare: bool = False
    """If True, the agent admits the instance and holds its capacity, but waits for StartPrepared to start it."""
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The values of the spec's `secretEnv` and `secretEnvFrom`."""
    login: str = field(default="", repr=False)
    """USER:PASSWORD for the image's registry, if the job has a login secret."""
    files: tuple[File, ...] = ()
    mounts: Mapping[str, Mount] = field(default_factory=dict)
    """The copies to mount, by their names in `container.volumes`."""

    @property
    def capacity_milli(self) -> int:
        return milli(self.spec.requirements.required_capacity)

    @property
    def parameters(self) -> dict[str, str]:
        """The parameters as strings, with numbers and booleans formatted as JSON."""
        return {name: parameter_text(value) for name, value in self.spec.parameters.items()}


@dataclass(frozen=True)
class CheckProgram:
    """Check that the program in `start` could be executed, without starting it."""

    effect: str
    fingerprint: str
    start: StartJob


@dataclass(frozen=True)
class StartSlots:
    """Start slots of an array. Each runs the job in `start`, whose instance fields are ignored."""

    effect: str
    fingerprint: str
    start: StartJob
    slots: tuple[SlotCommand, ...]


@dataclass(frozen=True)
class RunTasks:
    """Give running slots their next batch, or stop them."""

    effect: str
    fingerprint: str
    slots: tuple[SlotCommand, ...]


@dataclass(frozen=True)
class StartPrepared:
    """Start a previously prepared instance."""

    effect: str
    fingerprint: str
    instance: str


@dataclass(frozen=True)
class ConnectionDrain:
    """Delays SIGTERM until these TCP host ports have no open connection, for at most `seconds`."""

    seconds: float
    ports: tuple[int, ...]
    restarts: bool = False
    """For a proxy, whether new connections should wait for its next instance."""


@dataclass(frozen=True)
class StopJob:
    """Stop an instance. If `grace_seconds` is None, the instance's own grace period applies."""

    effect: str
    fingerprint: str
    instance: str
    grace_seconds: float | None = None
    warn_seconds: float | None = None
    """Set if the stop begins with the instance's warning: the time until SIGTERM."""
    drain: ConnectionDrain | None = None


@dataclass(frozen=True)
class SignalJob:
    """Signal an instance's main process. A slot signals its running task, unless that is another one than `task`."""

    effect: str
    fingerprint: str
    instance: str
    signal: int
    task: int | None = None


@dataclass(frozen=True)
class SetTimeLimit:
    """Replace the time limit of a running instance or slot. 0 means no limit."""

    effect: str
    fingerprint: str
    instance: str
    seconds: float


@dataclass(frozen=True)
class TryProbes:
    """Run changed probes against a running instance, which keeps its own."""

    effect: str
    fingerprint: str
    instance: str
    readiness: Probe | None
    liveness: Probe | None


@dataclass(frozen=True)
class ForgetJob:
    """Remove a deleted job's directory from the node."""

    effect: str
    fingerprint: str
    project: str
    job: str
    job_uid: str


@dataclass(frozen=True)
class ExecJob:
    """Run a command alongside a running instance.

    No effect is stored for this command. The `effect` field is only an id for matching the response to the request.
    """

    effect: str
    instance: str
    argv: tuple[str, ...]
    timeout_seconds: float
    input: bytes = field(default=b"", repr=False)
    fingerprint: str = ""


@dataclass(frozen=True)
class OpenStream:
    """Have the agent attach to a stream. `request` is JSON. As with ExecJob, no effect is stored."""

    effect: str
    ticket: str = field(repr=False)
    instance: str
    project: str
    job: str
    job_uid: str
    request: str = field(repr=False)
    ping_seconds: float
    fingerprint: str = ""
    volume: str = field(default="", repr=False)


@dataclass(frozen=True)
class CloseStream:
    effect: str
    ticket: str = field(repr=False)
    fingerprint: str = ""


@dataclass(frozen=True)
class Handover:
    """One step of a handover, in which a job's new instance takes over producing output from its old instance.

    `pause` stops the old instance's output and returns the position that it reached. `apply` starts the new instance's
    output at that position. `resume` notifies the old instance that the migration has ended.
    """

    effect: str
    fingerprint: str
    instance: str
    message: Literal["pause", "apply", "resume"]
    move: int
    payload: str = field(default="", repr=False)


@dataclass(frozen=True)
class WriteFiles:
    """Rewrite a running instance's text files and send it a signal. `files` is the complete set."""

    effect: str
    fingerprint: str
    instance: str
    files: tuple[File, ...]
    signal: int
    """0 sends no signal."""
    revision: str = ""
    """For a proxy, the revision that it must report before the command counts as applied."""


@dataclass(frozen=True)
class SetRank:
    """Set the node's rank for a floating address."""

    effect: str
    fingerprint: str
    rank: Rank
    close_seconds: float | None = None
    """If set, the node instead closes its proxies' connections, after waiting this long for open requests."""


@dataclass(frozen=True)
class SetLinks:
    """Replace the node's links of one bundle."""

    effect: str
    fingerprint: str
    links: Links


@dataclass(frozen=True)
class PullImage:
    """Pull an image and download blobs in the background, unless the node already has them."""

    effect: str
    fingerprint: str
    image: str
    login: str = field(default="", repr=False)
    """USER:PASSWORD for the image's registry, as in StartJob."""
    always: bool = False
    """Contact the registry even if the node already has the image."""
    files: tuple[File, ...] = ()
    """The files that have a blob. If there are any, `image` may be empty."""
    project: str = ""


@dataclass(frozen=True)
class ReadOutput:
    """Read part of an instance's output, or list the instances that have output. No effect is stored for this command.

    If `position` is set, reading resumes from there. Otherwise, it starts at the time `since`, or covers only the end
    of the output, as limited by `last_lines` or `last_bytes`.
    """

    effect: str
    project: str
    job: str
    job_uid: str
    instance: str = ""
    position: str = ""
    since: float = 0.0
    last_lines: int | None = None
    last_bytes: int | None = None
    timestamps: bool = False
    fingerprint: str = ""
    task: TaskRow | None = None
    """If set, only this attempt's part of a slot's output is read."""
    route_uid: str = ""
    """If set, only this route's requests are read from a proxy's output."""


Command = (
    StartSlots
    | RunTasks
    | StartJob
    | CheckProgram
    | StartPrepared
    | StopJob
    | SignalJob
    | SetTimeLimit
    | TryProbes
    | ForgetJob
    | ExecJob
    | OpenStream
    | CloseStream
    | Handover
    | WriteFiles
    | SetRank
    | SetLinks
    | PullImage
    | ReadOutput
    | CopyCommand
)


def start_command(
    effect: EffectRecord,
    secrets: Mapping[str, str],
    *,
    files: tuple[File, ...] = (),
    login: str = "",
    prepare: bool = False,
) -> StartJob:
    """Build the start command for an effect. Raises KeyError or ValueError if the request is malformed."""
    request = effect.request
    values = {slot.name: request[key] for key, slot in _START_FIELDS if key in request or slot.default is MISSING}
    values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
    spec, mounts = JobSpec.model_validate(request["spec"]), request.get("mounts", {})
    # An older agent deletes a bundle volume that it knows under another ID.
    ids = {name: mounts.get(name, {}).get("firstClaim", claim) for name, claim in spec.volume_ids.items()}
    values["keep_image_volumes"] = spec.keeps_image_volumes or values.get("keep_image_volumes", False)
    values["spec"] = spec.model_copy(update={"volume_ids": ids}) if mounts else spec
    return StartJob(
        effect=effect.id,
        fingerprint=effect.fingerprint,
        prepare=prepare,
        secrets=secrets,
        login=login,
        files=files,
        mounts={
            name: Mount(CopyRef(mount["name"], request["project"], mount["volume"], mount["id"]), mount["create"])
            for name, mount in mounts.items()
        },
        **values,
    )


def start_prepared_command(effect: EffectRecord) -> StartPrepared:
    return StartPrepared(effect.id, effect.fingerprint, effect.request["instance"])


def stop_command(effect: EffectRecord) -> StopJob:
    request = effect.request
    grace = request.get("graceSeconds")
    warn_seconds = request.get("warnSeconds")
    return StopJob(effect.id, effect.fingerprint, request["instance"], grace, warn_seconds, drain_of(effect))


def drain_of(stop: EffectRecord) -> ConnectionDrain | None:
    request = stop.request
    if "drainSeconds" not in request:
        return None
    return ConnectionDrain(request["drainSeconds"], tuple(request["drainPorts"]), request.get("restarts", False))


def control_command(effect: EffectRecord) -> SignalJob | SetTimeLimit:
    request = effect.request
    if effect.kind == SET_TIME_LIMIT:
        return SetTimeLimit(effect.id, effect.fingerprint, request["instance"], request["seconds"])
    return SignalJob(effect.id, effect.fingerprint, request["instance"], SIGNALS[request["signal"]], request["task"])


def try_probes_command(effect: EffectRecord) -> TryProbes:
    request = effect.request
    probes = (Probe.model_validate(request[name]) if name in request else None for name in ("readiness", "liveness"))
    return TryProbes(effect.id, effect.fingerprint, request["instance"], *probes)


def write_files_command(effect: EffectRecord, files: tuple[File, ...]) -> WriteFiles:
    request = effect.request
    number = Signals[f"SIG{request['signal']}"] if request["signal"] else 0
    revision = request.get("table", {}).get("revision", "")
    return WriteFiles(effect.id, effect.fingerprint, request["instance"], files, int(number), revision)


def set_rank_command(effect: EffectRecord) -> SetRank:
    request = effect.request
    rank = Rank(request["ip"], request["rank"], tuple(request["instances"]))
    return SetRank(effect.id, effect.fingerprint, rank, request.get("closeSeconds"))


def pull_request(job: Job, resolved_digest: str | None = None) -> Document:
    """Return the request that fetches the image and blobs of the job's current spec, whose own digest comes first."""
    container = job.spec.container or Container()
    login = {} if container.login is None else {"login": container.login.model_dump(mode="json")}
    digest = job.spec.image_digest or resolved_digest
    image = job.spec.image if digest is None else f"{name_of(job.spec.image or '')}@{digest}"
    blobs = {path: {"blob": file.blob} for path, file in job.spec.files.items() if file.blob}
    request = {"image": image or "", "project": job.project, **login, **({"files": blobs} if blobs else {})}
    return request | ({"always": True} if container.pull == "always" and digest is None else {})


def pull_command(effect: EffectRecord, login: str = "") -> PullImage:
    request = effect.request
    command = PullImage(effect.id, effect.fingerprint, request["image"], login, always=request.get("always", False))
    files = tuple(File(path, "", blob=file["blob"]) for path, file in request.get("files", {}).items())
    return replace(command, files=files, project=request["project"]) if files else command


def handover_command(effect: EffectRecord, message: Literal["pause", "apply", "resume"]) -> Handover:
    request = effect.request
    payload = "" if message == "resume" else request["payload"]
    return Handover(effect.id, effect.fingerprint, request["instance"], message, request["move"], payload)
