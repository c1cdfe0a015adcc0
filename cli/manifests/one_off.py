"""Builds the bundle for a one-off command, for both `rmctl run` and the Python client."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from rmctl.cli.errors import UsageError
from rmctl.resources.names import KEEP_RESULTS_ANNOTATION, ONE_OFF_JOB
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.images import JOB_DIRECTORY

Document = dict[str, Any]
JOB_NAME = ONE_OFF_JOB
GPUS = re.compile(r"(?:([A-Za-z0-9][-A-Za-z0-9_.]*):)?([0-9]{1,9})")
DEFAULT_VCPU = 0.5
KEEP_SECONDS = 7 * 86400.0
FOLLOWED_KEEP_SECONDS = 3600.0
LOG_RETENTION_MIB = 2048
"""Matches a node's default total log space, so that no output is lost if stdout is consumed slowly."""
GANG_PORTS = range(29500, 30000)
REFERENCE_START = re.compile(r"(?<!\$)\$\{(?=(?:([^${}]*)\})?)")
"""Matches a `${` that is not escaped, and captures the name that follows it."""
ADDRESS = re.compile(r"node\.address|job\.[-a-z0-9/]+\.(?:address|port|all)")
TASK_PREFIXES = ("param.", "task.")


class Array(NamedTuple):
    """`tasks` is the manifest's field. If `concurrency` is None, as many tasks run as fit."""

    tasks: Document
    concurrency: int | None = None

    @property
    def references(self) -> set[str]:
        """The names of the references that have a value in a task."""
        names = set(self.tasks.get("matrix", ())).union(*self.tasks.get("list", ()))
        return {"task.index", *(f"param.{name}" for name in names)}


class OneOff(NamedTuple):
    """A command and its options. Empty values are unset, and durations are in seconds."""

    command: Sequence[str] = ()
    name: str = ""
    image: str = ""
    pool: str = ""
    node: str = ""
    cpu: float = DEFAULT_VCPU
    memory_mib: int = 0
    cores: int = 0
    gpus: int = 0
    env: Mapping[str, str] = {}
    keep_seconds: float | None = None
    send: str = ""
    """The local directory that becomes the working directory."""
    time_limit_seconds: float | None = None
    priority: int | None = None
    after: Sequence[str] = ()
    """Each is BUNDLE or BUNDLE/JOB, optionally followed by a colon and a goal."""
    nodes: int | None = None
    array: Array | None = None
    gpu_model: str = ""
    secret_env: Mapping[str, Document] = {}
    ports: Sequence[int] = ()
    """The ports that the command listens on."""
    fetch: Sequence[str] = ()
    interactive: bool = False
    inherited: Mapping[str, Any] = {}
    """The fields copied from another job. The other options take precedence."""
    warning: tuple[str, float] | None = None
    """A signal, and how long before the time limit or a preemption it is sent."""
    requeue: bool = False
    preemptible: bool = False
    submit_dir: str = ""
    reservation: str = ""
    is_detached: bool = False
    """True if no client follows the command."""

    @property
    def is_batch(self) -> bool:
        options = (self.time_limit_seconds, self.priority, self.nodes, self.array, self.warning)
        switches = (self.send, self.after, self.gpus, self.fetch, self.requeue, self.preemptible)
        return any(switches) or any(option is not None for option in options)

    @property
    def has_secrets(self) -> bool:
        files = self.inherited.get("files", {}).values()
        has_secret_file = any(isinstance(file, dict) and "secret" in file for file in files)
        inherits_variables = self.inherited.get("secretEnv") or self.inherited.get("secretEnvFrom")
        return bool(self.secret_env or inherits_variables or has_secret_file)

    @property
    def retention_seconds(self) -> float:
        """How long after its end the command is deleted. A short --keep must not overtake a download."""
        if self.keep_seconds is None:
            return KEEP_SECONDS
        return max(self.keep_seconds, KEEP_SECONDS) if self.fetch else self.keep_seconds

    @property
    def followed_retention_seconds(self) -> float:
        """The retention once the client has received all of the command's output, and the files to fetch."""
        if self.keep_seconds is not None:
            return self.keep_seconds
        return KEEP_SECONDS if self.is_batch else FOLLOWED_KEEP_SECONDS


class Resolved(NamedTuple):
    """The values that come from the server, the file system or a random choice.

    `port` is a gang's port, or the first of the loopback ports on which a container's `ports` are published.
    """

    name: str
    pool: str
    port: int
    blob: str
    after: Mapping[str, str]
    after_uids: Mapping[str, str]


def parse_gpus(text: str) -> tuple[str, int]:
    """Return the model, which may be empty, and the number."""
    match = GPUS.fullmatch(text)
    if match is None:
        raise UsageError(f'--gpus "{text}": expected N or MODEL:N, such as 2 or H100:2')
    return match[1] or "", int(match[2])


def bundle_of(run: OneOff, resolved: Resolved) -> Document:
    spec = {
        "pool": resolved.pool,
        "deleteAfterSeconds": run.retention_seconds,
        **({"priority": run.priority} if run.priority else {}),
        "jobs": [_entry(run, resolved)],
    }
    metadata: Document = {"name": resolved.name}
    if run.keep_seconds is not None:
        metadata["annotations"] = {KEEP_RESULTS_ANNOTATION: "true"}
    return {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": metadata, "spec": spec}


def _entry(run: OneOff, resolved: Resolved) -> Document:
    references = set() if run.array is None else run.array.references
    inherited = run.inherited
    image = run.image or inherited.get("image")
    ports = _host_ports(run, resolved.port, in_container=bool(image))
    requirements = {
        "requiredCapacity": run.cpu,
        "requiredMemoryMiB": run.memory_mib,
        **({"requiredCores": run.cores} if run.cores else {}),
        **({"devices": [_gpus(run)]} if run.gpus else {}),
        **({"requiredHostPorts": ports} if ports else {}),
        "onRuntimeFailure": "drop",
    }
    files = {**inherited.get("files", {}), **({ROOT: {"blob": resolved.blob}} if resolved.blob else {})}
    own_directory = JOB_DIRECTORY if image else None
    keeps_files = image and run.is_detached and run.array is None  # a task has a directory of its own
    optional = {
        "command": [_verbatim(argument, references) for argument in run.command] or None,
        "image": image,
        "container": inherited.get("container"),
        "parameters": inherited.get("parameters"),
        "secretEnv": {**_without(inherited.get("secretEnv", {}), run.env), **run.secret_env} or None,
        "secretEnvFrom": inherited.get("secretEnvFrom"),
        "interactive": run.interactive or None,
        "writableDirectory": bool(run.fetch or keeps_files) or None,
        "node": run.node or None,
        "guestOf": inherited.get("guestOf"),
        "files": files or None,
        "workingDir": own_directory if resolved.blob or run.fetch else inherited.get("workingDir"),
        "timeLimitSeconds": run.time_limit_seconds,
        "warning": run.warning and {"signal": run.warning[0], "seconds": run.warning[1]},
        "requeue": run.requeue or None,
        "preemptible": run.preemptible or None,
        "reservation": run.reservation or None,
        "submitDir": run.submit_dir or None,
        "after": dict(resolved.after) or None,
        "afterUids": dict(resolved.after_uids) or None,
        **({} if run.nodes is None else {"gang": True, "count": run.nodes, "separateFrom": [JOB_NAME]}),
        **({} if run.array is None else {"tasks": run.array.tasks, "count": run.array.concurrency}),
    }
    return {
        "jobName": JOB_NAME,
        **{field: value for field, value in optional.items() if value is not None},
        "env": _without(inherited.get("env", {}), run.secret_env)
        | {name: _verbatim(value, references) for name, value in run.env.items()},
        "runToCompletion": True,
        "log": {"keepMiB": LOG_RETENTION_MIB},
        "requirements": requirements,
    }


def _host_ports(run: OneOff, first: int, *, in_container: bool) -> list[str]:
    """A process reserves its ports. A container's are published because a rootless engine has no other route."""
    if run.nodes is not None:
        return [f"{first}/tcp"]
    if in_container:
        return [f"127.0.0.1:{first + index}:{port}/tcp" for index, port in enumerate(run.ports)]
    return [f"{port}/tcp" for port in run.ports]


def _gpus(run: OneOff) -> Document:
    return {"class": "gpu", "count": run.gpus, **({"selector": model_selector(run.gpu_model)} if run.gpu_model else {})}


def model_selector(model: str) -> str:
    return f"gpuModel in ({', '.join(dict.fromkeys((model, model.upper())))})"


def _without(variables: Document, names: Collection[str]) -> Document:
    return {name: value for name, value in variables.items() if name not in names}


def _verbatim(text: str, references: Collection[str]) -> str:
    """Escape each `${` so that the text reaches the command unchanged.

    The `$${` escape, addresses and `references` keep their meaning, since none of them is useful in a shell. Only
    an array has `references`. Raises UsageError if it names a parameter or task field that it does not have.
    """

    def escape(match: re.Match[str]) -> str:
        name = match[1] or ""
        if references and name.startswith(TASK_PREFIXES) and name not in references:
            defined = ", ".join(f"${{{reference}}}" for reference in sorted(references))
            hint = f"to pass the text unchanged, write $${{{name}}}"
            raise UsageError(f"${{{name}}} is not defined; this array has {defined}", hint=hint)
        return "${" if name in references or ADDRESS.fullmatch(name) else "$${"

    return REFERENCE_START.sub(escape, text)
