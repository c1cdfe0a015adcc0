"""The commands to an agent, and how each is read from the request of its effect.

The request of a StartJob or PrepareJob is a `StartRequest`. That of a StartPreparedJob holds `instance`; that of a
StopJob holds `instance` and, where it is not the job's own, `graceSeconds`.

The requests PauseOutput, ApplyPosition and ResumeOutput hold `instance` and `move`, the number of the move.
The `payload` of the first is the text of the target, that of the second the position of the source.

A WriteFiles request holds `instance`, `files` as in the spec of a job, and the name of the `signal`.

A PullImage request holds `image`; for a job also its `project`, the `login` as secret and key, and `always`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields
from signal import Signals
from typing import Literal

from pydantic.alias_generators import to_camel

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.quantities import milli
from rmctl.resources.records.effect import EffectRecord

PLACEMENT_FIELDS = {
    "active",
    "restarted_at",
    "start_date_time",
    "schedule",
    "on_launch",
    "override_reservation",
    "priority",
    "forbid",
    "same_az",
    "co_locate_with",
    "separate_from",
    "exclusive",
    "single_use",
    "run_to_completion",
    "images",
    "node",
    "peers",
    "placing_stopped",
    "history_generation",
    "image_digest",
}
"""The fields of a job's spec that a start omits, so that changing them leaves its fingerprint as it is."""


@dataclass(frozen=True)
class File:
    """A file of a job. With `fill`, the node replaces the references in its text."""

    path: str
    text: str = field(repr=False)
    fill: bool = False
    secret: bool = False


@dataclass(frozen=True)
class StartRequest:
    """The recorded part of a start. It names secrets and files, and holds none of their contents."""

    project: str
    job: str
    """BUNDLE.ROLE.JOB"""
    job_uid: str
    instance: str
    instance_key: str
    attempt: int
    spec: JobSpec
    devices: tuple[str, ...] = ()
    """The ids of its devices, in the order in which the spec requests them."""
    gpu_index: int | None = None
    """The position of its first GPU among those of the node."""
    takes_over: bool = False
    """It produces no output until another instance has handed over."""
    pulled: bool = False
    """The node has just pulled the image for this run."""
    image_digest: str = ""
    """The version of the image that it must run."""
    run_time: str = ""
    """When the run of a cron job was due."""

    def to_document(self) -> Document:
        """Defaults are omitted, so a new field does not change the fingerprint of existing effects."""
        values = {key: value for key, slot in _START_FIELDS if (value := getattr(self, slot.name)) != slot.default}
        values["spec"] = self.spec.model_dump(
            mode="json", by_alias=True, exclude_defaults=True, exclude=PLACEMENT_FIELDS
        )
        return {key: list(value) if isinstance(value, tuple) else value for key, value in values.items()}


_START_FIELDS = [(to_camel(slot.name), slot) for slot in fields(StartRequest)]


@dataclass(frozen=True, kw_only=True)
class StartJob(StartRequest):
    """A start as it is sent: the request, and the contents of the secrets and files that it names."""

    effect: str
    fingerprint: str
    prepare: bool = False
    """Admit the instance and hold its capacity, but start it only on StartPrepared."""
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The values of the spec's `secretEnv`."""
    login: str = field(default="", repr=False)
    """USER:PASSWORD for the image's registry, if the job names a secret for it."""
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
    values = {slot.name: request[key] for key, slot in _START_FIELDS if key in request or slot.default is MISSING}
    values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
    values["spec"] = JobSpec.model_validate(request["spec"])
    return StartJob(
        effect=effect.id,
        fingerprint=effect.fingerprint,
        prepare=prepare,
        secrets=secrets,
        login=login,
        files=files,
        **values,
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
