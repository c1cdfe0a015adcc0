"""The agent provider: the connection registry, and the driver that starts and stops jobs through agents."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from types import MappingProxyType
from typing import Any, Protocol

from rmctl.controllers.fleet.node_loss import fenced, may_replace_lost_instance
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.messages import missing_secret, old_agent
from rmctl.controllers.providers.agent_commands import (
    CheckProgram,
    Command,
    File,
    Handover,
    RunTasks,
    SetLinks,
    SetRank,
    StartSlots,
    StopJob,
    WriteFiles,
    control_command,
    handover_command,
    pull_command,
    set_rank_command,
    start_command,
    start_prepared_command,
    stop_command,
    try_probes_command,
    write_files_command,
)
from rmctl.controllers.providers.job_files import Texts, files_of
from rmctl.controllers.providers.proxy_config import proxy_files
from rmctl.controllers.providers.proxy_secrets import ProxySecrets
from rmctl.controllers.providers.slot_commands import instances_of, slot_commands
from rmctl.controllers.providers.volume_commands import Secrets, copy_command
from rmctl.controllers.runtime.driver import Safety
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.names import Ref
from rmctl.resources.records import effect_kinds
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import (
    AGENT_TOO_OLD,
    CANCELLED,
    INVALID_SPEC,
    UNSUPPORTED,
    Absent,
    Applied,
    ApplyResult,
    Deferred,
    EffectRecord,
    Observation,
    Rejected,
    Unknown,
)
from rmctl.resources.records.effect_kinds import (
    APPLY_POSITION,
    ASSIGNMENTS,
    CHECK_PROGRAM,
    COPY_EFFECTS,
    PAUSE_OUTPUT,
    PREPARE_JOB,
    PROCESS_STARTS,
    PULL_IMAGE,
    RESUME_OUTPUT,
    RUN_TASKS,
    SET_LINKS,
    SET_RANK,
    SET_TIME_LIMIT,
    SIGNAL_JOB,
    SLOT_COMMANDS,
    START_JOB,
    START_PREPARED_JOB,
    START_SLOTS,
    STARTS,
    STOP_JOB,
    TRY_PROBES,
    WRITE_FILES,
)
from rmctl.resources.records.links import Links
from rmctl.resources.resource import ManagedResource
from rmctl.resources.secret_references import earlier_key

HANDOVERS = frozenset({PAUSE_OUTPUT, APPLY_POSITION, RESUME_OUTPUT})
CONTROLS = (SIGNAL_JOB, SET_TIME_LIMIT)
RESPONSE_TIMEOUT_SECONDS = 20.0
DISCONNECTED_RETRY_SECONDS = 5.0
"""The retry delay for a disconnected node. Pending effects are retried immediately when it reconnects."""
OLD_AGENT_RETRY_SECONDS = 300.0
"""An upgraded agent reconnects, which retries its effects immediately."""
MISSING_SECRET_RETRY_SECONDS = 5.0
"""The retry delay for a start command that references a missing secret."""
MAX_SECRET_BYTES = 1024 * 1024
"""The combined limit for a job's secrets. Linux allows about 2 MiB for a command and its environment."""
SECRETS_TOO_LARGE = (
    "secretEnv: the values total {size} bytes, which exceeds the environment limit of 1048576; reference each secret "
    "only once, or have the job read a file"
)
UNAPPLIED_STATES: Mapping[str, frozenset[str]] = {
    START_JOB: frozenset({"starting"}),
    PREPARE_JOB: frozenset(),
    START_PREPARED_JOB: frozenset({"prepared", "starting"}),
}
"""For each kind of start effect, the instance states which show that the effect has not been applied yet."""
ENDING = frozenset({"stopping", "exited"})
ENDED = frozenset({"terminated", "released"})
"""The phases of a node that no longer exists."""
DISCONNECTED = Unknown("the stream closed before a response arrived")

ResponseCallback = Callable[[ApplyResult], None]


class Promise(Protocol):
    """A pending response. `result` raises TimeoutError if it does not arrive in time."""

    def set_result(self, response: ApplyResult, /) -> None: ...
    def result(self, timeout: float | None = None, /) -> ApplyResult: ...


class NodeStream(Protocol):
    """An open stream to one node. Both methods are thread-safe and non-blocking."""

    def deliver(self, command: Command) -> None: ...
    def close(self, reason: str) -> None: ...


class Connections:
    """The open agent streams and their in-flight commands. Thread-safe."""

    def __init__(self, promise: Callable[[], Promise] = Future) -> None:
        self._promise = promise
        self._lock = threading.Lock()
        self._streams: dict[str, NodeStream] = {}
        self._callbacks: dict[tuple[str, str], ResponseCallback] = {}
        self._awaiting_result: dict[str, set[str]] = {}
        self._reconnecting: set[str] = set()
        self._too_old: set[str] = set()

    def register(self, node: str, stream: NodeStream, *, is_too_old: bool = False) -> None:
        """Route the node's commands through this stream, and close its previous stream."""
        with self._lock:
            (self._too_old.add if is_too_old else self._too_old.discard)(node)
            previous = self._streams.get(node)
            self._reconnecting.discard(node)
            self._streams[node] = stream
            callbacks = self._pop_callbacks(node)
        if previous is not None:
            previous.close("the node has reconnected")
        _fail(callbacks)

    def unregister(self, node: str, stream: NodeStream) -> bool:
        """Remove the stream and fail its in-flight commands. Returns False if it has already been replaced."""
        with self._lock:
            if self._streams.get(node) is not stream:
                return False
            del self._streams[node]
            self._too_old.discard(node)
            callbacks = self._pop_callbacks(node)
        _fail(callbacks)
        return True

    def connected(self, node: str) -> bool:
        with self._lock:
            return node in self._streams

    def is_in_flight(self, node: str, effect: str) -> bool:
        """Return True if the command was sent on the current stream and is still awaiting a response."""
        with self._lock:
            return effect in self._awaiting_result.get(node, ())

    def send(self, node: str, command: Command, *, seconds: float = RESPONSE_TIMEOUT_SECONDS) -> ApplyResult:
        """Send a command and wait until the node responds, the stream closes, or the timeout expires."""
        promise = self._promise()
        failure = self.post(node, command, promise.set_result)
        if failure is not None:
            return failure
        try:
            return promise.result(seconds)
        except TimeoutError:
            return self.time_out(node, command.effect, seconds) or promise.result(0.0)

    def post(self, node: str, command: Command, on_response: ResponseCallback) -> ApplyResult | None:
        """Send a command without blocking. Returns a result immediately if the command could not be sent.

        Otherwise, the callback is called exactly once: when the node responds, or when the stream closes.
        """
        key = (node, command.effect)
        with self._lock:
            stream = self._streams.get(node)
            if node in self._reconnecting:
                return Deferred(f"{node} is reconnecting", DISCONNECTED_RETRY_SECONDS)
            if stream is None:
                return Deferred(f"{node} is not connected", DISCONNECTED_RETRY_SECONDS)
            if self._withholds(node, command):
                return Deferred(old_agent(node), OLD_AGENT_RETRY_SECONDS, AGENT_TOO_OLD)
            if key in self._callbacks:
                return Unknown("a command for this effect is already in flight")
            self._callbacks[key] = on_response
            self._awaiting_result.setdefault(node, set()).add(command.effect)
            stream.deliver(command)
        return None

    def time_out(self, node: str, effect: str, seconds: float) -> ApplyResult | None:
        """Stop waiting for a command's response, and return the Unknown result to report for it.

        Returns None if the response has already arrived. `seconds` is how long the caller waited, for the message.
        """
        with self._lock:
            callback = self._callbacks.pop((node, effect), None)
        return None if callback is None else Unknown(f"{node} did not respond within {format_duration(seconds)}")

    def notify(self, node: str, command: Command) -> None:
        """Send a command without waiting for a response. A no-op if the node is not connected, or too old for it."""
        with self._lock:
            stream = None if self._withholds(node, command) else self._streams.get(node)
        if stream is not None:
            stream.deliver(command)

    def resolve(self, node: str, effect: str, response: ApplyResult) -> bool:
        """Deliver a node's response. Returns False if the command is no longer waiting for one."""
        with self._lock:
            self._awaiting_result.get(node, set()).discard(effect)
            callback = self._callbacks.pop((node, effect), None)
        if callback is None:
            return False
        callback(response)
        return True

    def close(self, reason: str) -> None:
        """Close all streams, and hold back commands until the nodes reconnect."""
        with self._lock:
            streams = list(self._streams.values())
            self._reconnecting |= self._streams.keys()
        for stream in streams:
            stream.close(reason)

    def close_one(self, node: str, reason: str) -> None:
        """Close one node's stream, and hold back its commands until it reconnects."""
        with self._lock:
            stream = self._streams.get(node)
            if stream is not None:
                self._reconnecting.add(node)
        if stream is not None:
            stream.close(reason)

    def _withholds(self, node: str, command: Command) -> bool:
        return node in self._too_old and not _suits_any_agent(command)

    def _pop_callbacks(self, node: str) -> list[ResponseCallback]:
        self._awaiting_result.pop(node, None)
        return [self._callbacks.pop(key) for key in list(self._callbacks) if key[0] == node]


def _suits_any_agent(command: Command) -> bool:
    """Return True for the commands that even an agent below `MIN_VERSION` gets.

    They let a job leave its node, or keep traffic flowing: a proxy whose files were frozen would lose every backend
    that moves, so draining one old node would break the routes of another.
    """
    if isinstance(command, RunTasks):
        return not any(slot.batch and slot.batch.tasks for slot in command.slots)  # an empty batch closes a slot
    return isinstance(command, StopJob | Handover | WriteFiles | SetRank)


def _fail(callbacks: list[ResponseCallback]) -> None:
    for callback in callbacks:
        callback(DISCONNECTED)


class AgentDriver:
    """Starts and stops jobs through agents, and observes them through the agent reports in the store."""

    provider = "agents"
    creates = STARTS | {PULL_IMAGE, CHECK_PROGRAM, TRY_PROBES}
    safe: Mapping[str, Safety] = MappingProxyType(
        {
            **dict.fromkeys((*STARTS, STOP_JOB, RUN_TASKS, WRITE_FILES, *CONTROLS, *HANDOVERS, *COPY_EFFECTS), "token"),
            **dict.fromkeys((PULL_IMAGE, CHECK_PROGRAM, TRY_PROBES, SET_RANK, SET_LINKS), "condition"),
        }
    )
    """Resending a command is safe.

    An agent recognizes a duplicate by its effect id, migration number or batch number, and repeats its first response.
    It also skips pulling an image that it already has.
    """

    def __init__(
        self,
        connections: Connections,
        *,
        secrets: Secrets | None = None,
        whole_secrets: Callable[[str, str], Mapping[str, str]] = lambda _project, _name: {},
        texts: Texts = lambda _digest: None,
        seconds: float = RESPONSE_TIMEOUT_SECONDS,
    ) -> None:
        self._connections = connections
        self._secrets = secrets
        self._proxy_secrets = ProxySecrets(secrets)
        self._whole_secrets = whole_secrets
        self._texts = texts
        self.timeout_seconds = seconds

    def observe(self, effect: EffectRecord, reader: FleetReader) -> Observation:
        """Determine from the agent's reports whether the effect has been applied.

        While the node is not responding, the result is Unknown, until the effect can safely be abandoned.
        """
        if effect.kind in (PULL_IMAGE, CHECK_PROGRAM, TRY_PROBES):
            return Absent()  # resending is harmless, and reports the progress
        if effect.kind in SLOT_COMMANDS:
            return self._observe_slots(effect, reader)
        if effect.kind in (*COPY_EFFECTS, SET_RANK, SET_LINKS):
            node = reader.find(Ref("node", effect.target))
            is_gone = node is None or node.status.phase in ENDED
            return Rejected(f"{effect.target} no longer exists", CANCELLED) if is_gone else Absent()
        instance = _instance(effect, reader)
        if (
            effect.kind in UNAPPLIED_STATES
            and instance is not None
            and instance.state not in UNAPPLIED_STATES[effect.kind]
        ):
            return Applied(instance.id, _detail(instance))
        if effect.kind == STOP_JOB and instance is not None and instance.state in ENDING:
            return Applied(instance.id)
        if effect.kind in (RESUME_OUTPUT, WRITE_FILES) and instance is not None and not instance.alive:
            return Applied(instance.id)
        if effect.kind in CONTROLS and instance is not None and not instance.alive:
            return Rejected("the instance has exited", CANCELLED)
        if not self._connections.connected(effect.target):
            node = reader.find(Ref("node", effect.target))
            if node is None and effect.kind in (STOP_JOB, RESUME_OUTPUT):
                return Applied(effect.request["instance"])
            if node is None:
                return Rejected(f"{effect.target} was deleted", CANCELLED)
            return Absent() if _is_abandoned(effect, node, reader) else Unknown(f"{effect.target} is not responding")
        if self._connections.is_in_flight(effect.target, effect.id):
            return Unknown(f"{effect.target} has not responded yet")
        if effect.kind == STOP_JOB and instance is None:
            return Applied(effect.request["instance"])
        if effect.kind in (*HANDOVERS, *CONTROLS, WRITE_FILES):
            return Absent()
        starting = instance is not None and (effect.kind == START_JOB or instance.state == "starting")
        if starting and effect.kind != STOP_JOB:
            return Unknown(f"{effect.target} is still starting the instance")
        return Absent()

    def _observe_slots(self, effect: EffectRecord, reader: FleetReader) -> Observation:
        """Slots ignore a repeated command, so it is resent unless all of them are known to have started."""
        if effect.kind == START_SLOTS:
            started = {instance.id for instance in reader.instances(uid=effect.uid) if instance.state != "starting"}
            if started.issuperset(instances_of(effect)):
                return Applied(effect.key)
        if self._connections.connected(effect.target):
            in_flight = self._connections.is_in_flight(effect.target, effect.id)
            return Unknown(f"{effect.target} has not responded yet") if in_flight else Absent()
        node = reader.find(Ref("node", effect.target))
        if node is None:
            return Rejected(f"{effect.target} was deleted", CANCELLED)
        return Absent() if _is_abandoned(effect, node, reader) else Unknown(f"{effect.target} is not responding")

    def apply(self, effect: EffectRecord) -> ApplyResult:
        """Send one command and wait for the response. The node executes it only once, even if it is resent."""
        command = self._command(effect)
        if isinstance(command, Deferred | Rejected):
            return command
        return _with_reference(effect, self._connections.send(effect.target, command, seconds=self.timeout_seconds))

    def post(self, effect: EffectRecord, on_response: ResponseCallback) -> ApplyResult | None:
        """Like `apply`, but without blocking. See `PostingDriver`."""
        command = self._command(effect)
        if isinstance(command, Deferred | Rejected):
            return command
        return self._connections.post(
            effect.target, command, lambda response: on_response(_with_reference(effect, response))
        )

    def time_out(self, effect: EffectRecord) -> ApplyResult | None:
        return self._connections.time_out(effect.target, effect.id, self.timeout_seconds)

    def _command(self, effect: EffectRecord) -> Command | Deferred | Rejected:  # noqa: C901 - one case per command
        try:
            match effect.kind:
                case kind if kind in ASSIGNMENTS or kind == CHECK_PROGRAM:
                    return self._start(effect)
                case effect_kinds.RUN_TASKS:
                    return RunTasks(effect.id, effect.fingerprint, slot_commands(effect))
                case effect_kinds.START_PREPARED_JOB:
                    return start_prepared_command(effect)
                case effect_kinds.STOP_JOB:
                    return stop_command(effect)
                case kind if kind in CONTROLS:
                    return control_command(effect)
                case effect_kinds.WRITE_FILES:
                    files = self._files(effect)
                    return files if isinstance(files, Deferred | Rejected) else write_files_command(effect, files)
                case effect_kinds.TRY_PROBES:
                    return try_probes_command(effect)
                case effect_kinds.SET_RANK:
                    return set_rank_command(effect)
                case effect_kinds.SET_LINKS:
                    return SetLinks(effect.id, effect.fingerprint, Links.from_document(effect.request))
                case effect_kinds.PULL_IMAGE:
                    login = self._login(effect, effect.request.get("login"))
                    if isinstance(login, Deferred):
                        return login
                    return pull_command(effect, login)
                case effect_kinds.PAUSE_OUTPUT:
                    return handover_command(effect, "pause")
                case effect_kinds.APPLY_POSITION:
                    return handover_command(effect, "apply")
                case effect_kinds.RESUME_OUTPUT:
                    return handover_command(effect, "resume")
                case kind if kind in COPY_EFFECTS:
                    return copy_command(effect, self._secrets)
                case other:
                    return Rejected(f"agents do not support the effect {other}", UNSUPPORTED)
        except (KeyError, ValueError) as error:
            return Rejected(f"invalid request: {error}", INVALID_SPEC)

    def _start(self, effect: EffectRecord) -> Command | Deferred | Rejected:
        secrets = self._secret_values(effect)
        if isinstance(secrets, Deferred):
            return secrets
        size = sum(len(value.encode()) for value in secrets.values())
        if size > MAX_SECRET_BYTES:
            return Rejected(SECRETS_TOO_LARGE.format(size=size), INVALID_SPEC)
        login_secret = (effect.request["spec"].get("container") or {}).get("login")
        login = self._login(effect, login_secret)
        if isinstance(login, Deferred):
            return login
        files = self._files(effect)
        if isinstance(files, Deferred | Rejected):
            return files
        start = start_command(effect, secrets, files=files, login=login, prepare=effect.kind == PREPARE_JOB)
        if effect.kind == START_SLOTS:
            return StartSlots(effect.id, effect.fingerprint, start, slot_commands(effect))
        return CheckProgram(effect.id, effect.fingerprint, start) if effect.kind == CHECK_PROGRAM else start

    def _files(self, effect: EffectRecord) -> tuple[File, ...] | Deferred | Rejected:
        if "table" in effect.request:
            return proxy_files(effect.request["table"], self._proxy_secrets.for_table(effect.request["table"]))
        files = files_of(effect.request, self._texts, partial(self._secret_value, effect))
        if isinstance(files, Deferred):
            return files
        excess = sum(len(file.text.encode()) for file in files if file.secret) - MAX_SECRET_BYTES
        if excess > 0:
            return Rejected(
                f"files: the secrets exceed the {MAX_SECRET_BYTES}-byte limit by {excess} bytes", INVALID_SPEC
            )
        return files

    def _secret_values(self, effect: EffectRecord) -> dict[str, str] | Deferred:
        values = {}
        if secret := effect.request["spec"].get("secretEnvFrom"):
            project, spec = effect.request["project"], JobSpec.model_validate(effect.request["spec"])
            if not (stored := self._whole_secrets(project, secret)):
                return Deferred(missing_secret("secretEnvFrom", project, secret, None), MISSING_SECRET_RETRY_SECONDS)
            values = {key: text for key, text in stored.items() if spec.imports_key(key)}
        for name, secret_key in effect.request["spec"].get("secretEnv", {}).items():
            value = self._secret_value(effect, f"secretEnv.{name}", secret_key)
            if isinstance(value, Deferred):
                return value
            values[name] = value
        return values

    def _login(self, effect: EffectRecord, secret_key: Mapping[str, str] | None) -> str | Deferred:
        """Return USER:PASSWORD for the registry, or an empty string if the job has no login secret."""
        return "" if secret_key is None else self._secret_value(effect, "container.login", secret_key)

    def _secret_value(self, effect: EffectRecord, field: str, secret_key: Mapping[str, str]) -> str | Deferred:
        """Return the value of the reference's own revision if it is still stored, or else the current one."""
        project, secret, key = effect.request["project"], secret_key["secret"], secret_key["key"]
        revision = secret_key.get("revision")
        for stored_key in (earlier_key(key, revision), key) if revision else (key,):
            if self._secrets is not None and (value := self._secrets(project, secret, stored_key)) is not None:
                return value
        return Deferred(missing_secret(field, project, secret, key), MISSING_SECRET_RETRY_SECONDS)


def _with_reference(effect: EffectRecord, response: ApplyResult) -> ApplyResult:
    """Set an Applied response's reference to the instance or image that the effect targets."""
    if effect.kind in (PAUSE_OUTPUT, *COPY_EFFECTS) or not isinstance(response, Applied):
        return response
    if effect.kind in (*SLOT_COMMANDS, SET_RANK, SET_LINKS):
        return Applied(effect.key)
    return Applied(effect.request["image" if effect.kind == PULL_IMAGE else "instance"], response.detail)


def _is_abandoned(effect: EffectRecord, node: ManagedResource[Any, Any], reader: FleetReader) -> bool:
    """Return True if the server can stop waiting for the outcome of an effect on a disconnected node.

    That is the case if the node never booted, no longer exists, or has been declared lost. However, a lost node may
    have started the job and still be running it. If the job's `onDisconnect` rule forbids replacing that instance, the
    start effect stays open until an operator runs `rmctl node lost`.
    """
    if node.spec.provider != "agent" and node.status.boot_id is None:
        return True  # the cloud instance never booted
    if node.status.phase != "lost":
        return node.status.phase in ENDED
    job = reader.find(effect.owner)
    if node.status.given_up or effect.kind not in PROCESS_STARTS or not isinstance(job, Job):
        return True
    start = effect if effect.kind in ASSIGNMENTS else None
    return may_replace_lost_instance(job.spec.on_disconnect, is_fenced=fenced(start))


def _instance(effect: EffectRecord, reader: FleetReader) -> Instance | None:
    instance_id = effect.request["instance"]
    return next((instance for instance in reader.instances(uid=effect.uid) if instance.id == instance_id), None)


def _detail(instance: Instance) -> dict[str, int]:
    return {} if instance.pid is None else {"pid": instance.pid}
