"""What a node can be told to do, as plain values, and how an effect's request spells them.

A StartJob or PrepareJob request holds `job` (BUNDLE.ROLE.JOB), `project`, `jobUid`, `instance`, `instanceKey`,
`attempt` and `spec`, the job's spec as it stands on the wire; a StartPreparedJob request holds `instance`; a StopJob
request holds `instance` and, where it is not the job's own, `graceSeconds`.

A StartJob request has `pulled` if the node has just got the image for this run. `imageDigest` is the version of the
image with which an earlier instance of the run was ready.
For a run by the clock, StartJob and PrepareJob also hold `runTime`, when it was due.

In a handover the target starts with `takesOver`. The requests PauseOutput, ApplyPosition and ResumeOutput hold
`instance` and `move`, the number of the move. The `payload` of the first is the text of the target, that of the second
the position of the source.

A WriteFiles request holds `instance`, `files` as in the spec of a job, and the name of the `signal`.

A PullImage request holds `image`; for a job also its `project`, the `login` as secret and key, and `always`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from signal import Signals
from typing import Literal

from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.quantities import milli
from rmctl.resources.records.effect import EffectRecord


@dataclass(frozen=True)
class File:
    """A file of a job. With `fill`, the node replaces the references in its text."""

    path: str
    text: str = field(repr=False)
    fill: bool = False
    secret: bool = False


@dataclass(frozen=True)
class StartJob:
    """`secrets` are the values behind the spec's secretEnv; they are in no record."""

    effect: str
    fingerprint: str
    project: str
    job: str
    job_uid: str
    instance: str
    instance_key: str
    attempt: int
    spec: JobSpec
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    devices: tuple[str, ...] = ()
    """Ids of the devices that it gets, in the order of its asks."""
    gpu_index: int | None = None
    """Which of the node's GPUs the first of them is."""
    prepare: bool = False
    """Admit it, hold its room, and let it begin when StartPrepared says so."""
    takes_over: bool = False
    """It puts nothing out until another instance has handed its output over."""
    pulled: bool = False
    """The node has just got the image for this run."""
    image_digest: str = ""
    """The version of the image with which an earlier instance of this run was ready."""
    login: str = field(default="", repr=False)
    """USER:PASSWORD for the registry of its image, if the job names a secret for it. It is in no record."""
    run_time: str = ""
    """When the run was due, for a job by the clock."""
    files: tuple[File, ...] = ()

    @property
    def capacity_milli(self) -> int:
        return milli(self.spec.requirements.required_capacity)

    @property
    def parameters(self) -> dict[str, str]:
        """Texts as they are, numbers and booleans as JSON writes them."""
        return {
            name: value if isinstance(value, str) else json.dumps(_whole(value))
            for name, value in self.spec.parameters.items()
        }


@dataclass(frozen=True)
class StartPrepared:
    """Let an instance begin that was prepared before."""

    effect: str
    fingerprint: str
    instance: str


@dataclass(frozen=True)
class StopJob:
    """`grace_seconds` None: the instance's own."""

    effect: str
    fingerprint: str
    instance: str
    grace_seconds: float | None = None


@dataclass(frozen=True)
class ForgetJob:
    """The job is gone: its folder on the node goes too."""

    effect: str
    fingerprint: str
    project: str
    job: str
    job_uid: str


@dataclass(frozen=True)
class ExecJob:
    """One command beside a living instance. No effect: `effect` only finds the answer."""

    effect: str
    instance: str
    argv: tuple[str, ...]
    timeout_seconds: float
    input: bytes = field(default=b"", repr=False)
    fingerprint: str = ""


@dataclass(frozen=True)
class Handover:
    """A step of a handover between two instances of a job.

    `pause` stops the output of the source, and its answer is the position. `apply` starts the output of the target
    there. `resume` tells the source that the move is over.
    """

    effect: str
    fingerprint: str
    instance: str
    message: Literal["pause", "apply", "resume"]
    move: int
    payload: str = field(default="", repr=False)


@dataclass(frozen=True)
class WriteFiles:
    """Write the texts of a running instance again, and send it a signal. `files` are all of them."""

    effect: str
    fingerprint: str
    instance: str
    files: tuple[File, ...]
    signal: int


@dataclass(frozen=True)
class PullImage:
    """Pull an image in the background, unless the node holds it."""

    effect: str
    fingerprint: str
    image: str
    login: str = field(default="", repr=False)
    """As in StartJob."""
    always: bool = False
    """Ask the registry even if the node holds the image."""


@dataclass(frozen=True)
class ReadOutput:
    """Part of the output of one instance, or the list of the instances that have output. No effect, as ExecJob.

    `position` is where the part before ended. Without one it begins at `since`, or so much before the end.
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


Command = StartJob | StartPrepared | StopJob | ForgetJob | ExecJob | Handover | WriteFiles | PullImage | ReadOutput


def start_of(
    effect: EffectRecord,
    secrets: Mapping[str, str],
    *,
    files: tuple[File, ...] = (),
    login: str = "",
    prepare: bool = False,
) -> StartJob:
    """Raises KeyError or ValueError for a request of another shape."""
    request = effect.request
    return StartJob(
        effect=effect.id,
        fingerprint=effect.fingerprint,
        project=request["project"],
        job=request["job"],
        job_uid=request["jobUid"],
        instance=request["instance"],
        instance_key=request["instanceKey"],
        attempt=request["attempt"],
        spec=JobSpec.model_validate(request["spec"]),
        devices=tuple(request.get("devices", ())),
        gpu_index=request.get("gpuIndex"),
        secrets=secrets,
        login=login,
        pulled=request.get("pulled", False),
        image_digest=request.get("imageDigest", ""),
        prepare=prepare,
        takes_over=request.get("takesOver", False),
        run_time=request.get("runTime", ""),
        files=files,
    )


def begin_of(effect: EffectRecord) -> StartPrepared:
    return StartPrepared(effect.id, effect.fingerprint, effect.request["instance"])


def stop_of(effect: EffectRecord) -> StopJob:
    return StopJob(effect.id, effect.fingerprint, effect.request["instance"], effect.request.get("graceSeconds"))


def write_of(effect: EffectRecord, files: tuple[File, ...]) -> WriteFiles:
    number = Signals[f"SIG{effect.request['signal']}"]
    return WriteFiles(effect.id, effect.fingerprint, effect.request["instance"], files, int(number))


def pull_of(effect: EffectRecord, login: str = "") -> PullImage:
    request = effect.request
    return PullImage(effect.id, effect.fingerprint, request["image"], login, always=request.get("always", False))


def handover_of(effect: EffectRecord, message: Literal["pause", "apply", "resume"]) -> Handover:
    request = effect.request
    payload = "" if message == "resume" else request["payload"]
    return Handover(effect.id, effect.fingerprint, request["instance"], message, request["move"], payload)


def _whole(value: float | bool) -> float | bool:
    return int(value) if isinstance(value, float) and value.is_integer() else value
