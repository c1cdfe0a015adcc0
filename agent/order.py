"""Orders of the server to start an instance, and the results of its commands."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace

from rmctl.agent.errors import InvalidSpec
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import TOO_OLD, TOO_OLD_FOR_FILES
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import JobKey, job_key, label_problem
from rmctl.resources.records.images import DIGEST, split_mode

PORT = re.compile(r"([0-9]{1,5})/(tcp|udp|sctp)", re.ASCII)
SAFE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,127}", re.ASCII)
RUN_TIME = "RM_RUN_TIME"
"""The variable with the time at which a run by the clock was due."""
MEMBER = "RM_MEMBER"
ON_DISCONNECT = ("replace", "stop", "hold")
LOG_MIB = 50
"""How much output of a job a node keeps if the job does not say."""


@dataclass(frozen=True)
class Probe:
    """A readiness or liveness probe. Exactly one of `exec`, `tcp` and `http` is set."""

    exec: tuple[str, ...] = ()
    tcp: int = 0
    http: str = ""
    period_seconds: float = 5
    grace_seconds: float = 60
    failures: int = 3


@dataclass(frozen=True)
class Container:
    """How the container of an image runs. `inner_ports` has the number inside of it for ports that differ."""

    network: str = ""
    user: str = ""
    volumes: Mapping[str, str] = field(default_factory=dict)
    inner_ports: Mapping[str, int] = field(default_factory=dict)
    image_digest: str = ""
    """The version of the image that it has to be, if a registry still has it."""
    entrypoint: tuple[str, ...] = ()


@dataclass(frozen=True)
class JobFile:
    """A file to write before the job starts. It is no part of the order, which is stored on disk."""

    path: str
    text: str = field(repr=False)
    fill: bool = False
    secret: bool = False


@dataclass(frozen=True)
class Order:
    """An order to start an instance, without its secrets. Capacity in thousandths of a vCPU, memory in MiB."""

    job: str
    job_uid: str
    instance: str
    instance_key: str
    attempt: int
    command: tuple[str, ...]
    project: str = "default"
    image: str = ""
    working_dir: str = "."
    env: Mapping[str, str] = field(default_factory=dict)
    parameters: Mapping[str, str] = field(default_factory=dict)
    capacity_milli: int = 0
    cores: int = 0
    memory_mib: int = 0
    ports: tuple[str, ...] = ()
    devices: tuple[str, ...] = ()
    gpu_index: int | None = None
    readiness: Probe | None = None
    liveness: Probe | None = None
    stop_grace_seconds: float = 30
    on_disconnect: str = "replace"
    takes_over: bool = False
    """Whether it puts nothing out until another instance has handed its output over."""
    container: Container = Container()
    log_mib: int = LOG_MIB
    """How much of its output the node keeps."""

    @property
    def key(self) -> JobKey:
        key = job_key(self.job)
        if key is None:
            raise InvalidSpec(f"job: {self.job!r} is not BUNDLE.ROLE.JOB")
        return key

    @property
    def folder_name(self) -> str:
        return folder_name(self.project, self.job)

    def to_document(self) -> Document:
        document = asdict(self)
        unused = {"takes_over": False, "log_mib": LOG_MIB, "container": asdict(Container())}
        for name, default in unused.items():
            if document[name] == default:
                del document[name]  # agents of version 0.1 adopt no order with a field that they do not know
        return document


def folder_name(project: str, job: str) -> str:
    """The name of a job's folder. It is unique, since projects and jobs contain no other dots."""
    return job if project == "default" else f"{project}.{job}"


def job_of(folder: str) -> tuple[str, str]:
    """The project and job to which a folder name belongs."""
    parts = folder.split(".")
    return ("default", folder) if len(parts) == 3 else (parts[0], ".".join(parts[1:]))


def from_document(document: Document) -> Order:
    probes = {name: _stored_probe(document[name]) for name in ("readiness", "liveness")}
    lists = {name: tuple(document.get(name, ())) for name in ("command", "ports", "devices")}
    stored = document.get("container", {})
    container = Container(**(stored | {"entrypoint": tuple(stored.get("entrypoint", ()))}))
    return Order(**(document | probes | lists | {"container": container}))


def _stored_probe(document: Document | None) -> Probe | None:
    return None if document is None else Probe(**(document | {"exec": tuple(document["exec"])}))


def from_wire(start: wire.Start) -> Order:
    """Raises InvalidSpec, naming the field."""
    order = Order(
        project=start.project or "default",
        job=start.job,
        job_uid=start.job_uid,
        instance=start.instance_id,
        instance_key=start.instance_key,
        attempt=start.attempt,
        command=tuple(start.command),
        image=start.image,
        working_dir=start.working_dir or ".",
        env=_environment(start),
        parameters=dict(start.parameters),
        capacity_milli=start.capacity_milli,
        cores=start.cores,
        memory_mib=start.memory_mib,
        ports=tuple(start.ports),
        devices=tuple(start.devices),
        gpu_index=start.gpu_index if start.HasField("gpu_index") else None,
        readiness=_probe(start.readiness) if start.HasField("readiness") else None,
        liveness=_probe(start.liveness) if start.HasField("liveness") else None,
        stop_grace_seconds=start.stop_grace_seconds,
        on_disconnect=start.on_disconnect or "replace",
        takes_over=start.takes_over,
        container=Container(
            start.container.network,
            start.container.user,
            dict(start.container.volumes),
            dict(start.container.inner_ports),
            start.container.image_digest,
            tuple(start.container.entrypoint),
        ),
        log_mib=start.log_mib or LOG_MIB,
    )
    _check(order)
    if start.run_as:
        raise InvalidSpec("runAs: this node runs jobs as its own user only")
    return order


def files_from_wire(files: Iterable[wire.File]) -> tuple[JobFile, ...]:
    return tuple(JobFile(file.path, file.text, fill=file.fill, secret=file.secret) for file in files)


def _environment(start: wire.Start) -> dict[str, str]:
    """The time of a run and the number of a member go in here.

    So the stored order has no field that agents of version 0.1 do not know.
    """
    understood = {TOO_OLD: start.takes_over, TOO_OLD_FOR_FILES: bool(start.files)}
    env = {name: text for name, text in start.env.items() if not understood.get(name)}
    own = {RUN_TIME: start.run_time, MEMBER: str(start.member) if start.member > 1 else ""}
    return env | {name: value for name, value in own.items() if value}


def _check(order: Order) -> None:
    if not SAFE_ID.fullmatch(order.instance):
        raise InvalidSpec("instance id: letters, digits, `.`, `_`, `@` and `-` only, at most 128")
    if label_problem(order.project):
        raise InvalidSpec(f"project: {label_problem(order.project)}")
    assert order.key  # raises InvalidSpec for an invalid name
    if not order.image and not (order.command and order.command[0]):
        raise InvalidSpec("command: expected a non-empty list of texts")
    if any("\0" in part for part in order.command):
        raise InvalidSpec("command: must not contain a null character")
    for port in order.ports:
        match = PORT.fullmatch(port)
        if match is None or not 1 <= int(match[1]) <= 65535:
            raise InvalidSpec(f'ports: "{port}" is not PORT/tcp, PORT/udp or PORT/sctp')
    if any("\0" in device or "," in device for device in order.devices):
        raise InvalidSpec("devices: ids must not contain a comma or a null character")
    if order.container.image_digest and not DIGEST.fullmatch(order.container.image_digest):
        raise InvalidSpec("container.image_digest: expected a digest such as sha256:…")
    if any(set(path + split_mode(source)[0]) & {"\0", ":"} for path, source in order.container.volumes.items()):
        raise InvalidSpec("container.volumes: must not contain a colon or a null character")
    if min(order.capacity_milli, order.cores, order.memory_mib, order.attempt) < 0:
        raise InvalidSpec("amounts and the attempt cannot be negative")
    if not _seconds(order.stop_grace_seconds):
        raise InvalidSpec("stopGraceSeconds: expected seconds, 0 or more")
    if order.on_disconnect not in ON_DISCONNECT:
        raise InvalidSpec(f'onDisconnect: "{order.on_disconnect}" is not one of {", ".join(ON_DISCONNECT)}')


def _seconds(value: float) -> bool:
    return math.isfinite(value) and 0 <= value <= 86400


def _probe(message: wire.Probe) -> Probe:
    probe = Probe(
        period_seconds=message.period_seconds or Probe.period_seconds,
        grace_seconds=message.grace_seconds or Probe.grace_seconds,
        failures=message.failures or Probe.failures,
    )
    if not (_seconds(probe.period_seconds) and _seconds(probe.grace_seconds) and probe.failures > 0):
        raise InvalidSpec("probe: periodSeconds, graceSeconds and failures must be above 0")
    match message.WhichOneof("check"):
        case "exec" if message.exec.argv and message.exec.argv[0]:
            return replace(probe, exec=tuple(message.exec.argv))
        case "tcp" if 1 <= message.tcp <= 65535:
            return replace(probe, tcp=message.tcp)
        case "http" if message.http.startswith(("http://", "/")):
            return replace(probe, http=message.http)
    raise InvalidSpec("probe: expected one of exec, tcp (a port), http (an http:// address or a path)")


@dataclass(frozen=True)
class Applied:
    """The command was carried out. `pid` is 0 if it started no process."""

    pid: int = 0
    detail: str = ""
    position: str | None = None
    """Where a paused job has stopped its output."""


@dataclass(frozen=True)
class Rejected:
    code: str
    detail: str


@dataclass(frozen=True)
class Deferred:
    """The command was not carried out, and may be sent again. `code` is set if it has failed."""

    detail: str
    retry_after: float
    code: str = ""


Final = Applied | Rejected
Outcome = Applied | Rejected | Deferred


def to_document(outcome: Final) -> Document:
    match outcome:
        case Applied(pid, detail):
            return {"applied": {"pid": pid, "detail": detail}}
        case Rejected(code, detail):
            return {"rejected": {"code": code, "detail": detail}}


def outcome_from_document(document: Document) -> Final:
    match document:
        case {"applied": {"pid": int(pid), "detail": str(detail)}}:
            return Applied(pid, detail)
        case {"rejected": {"code": str(code), "detail": str(detail)}}:
            return Rejected(code, detail)
    raise ValueError("neither applied nor rejected")
