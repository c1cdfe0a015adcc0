"""The agents as a provider: their connections, and the driver that starts and stops jobs through them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from types import MappingProxyType
from typing import Any, Protocol

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.messages import missing_secret
from rmctl.controllers.node_loss import gives_up_lost_instance
from rmctl.controllers.providers.agent_commands import (
    Command,
    File,
    begin_of,
    handover_of,
    pull_of,
    start_of,
    stop_of,
    write_of,
)
from rmctl.controllers.providers.job_files import Texts, files_of
from rmctl.controllers.runtime.driver import Safety
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import (
    CANCELLED,
    INVALID_SPEC,
    Absent,
    Answer,
    Applied,
    Deferred,
    EffectRecord,
    Observation,
    Rejected,
    Unknown,
)
from rmctl.resources.resource import Resource

START, STOP = "StartJob", "StopJob"
PREPARE, BEGIN = "PrepareJob", "StartPreparedJob"
"""The start in two steps: the first reserves capacity and ports, the second starts the process."""
PAUSE, APPLY, RESUME = "PauseOutput", "ApplyPosition", "ResumeOutput"
"""The steps of a handover, in which one instance of a job goes on with the output of another one."""
HANDOVERS = frozenset({PAUSE, APPLY, RESUME})
WRITE = "WriteFiles"
PULL = "PullImage"
"""The agent answers at once: `Deferred` with the progress until the node holds the image."""
ANSWER_SECONDS = 20.0
ABSENT_SECONDS = 5.0
"""Delay before the next try on a disconnected node. When it connects again, waiting effects are due at once."""
SECRET_SECONDS = 5.0
"""Delay before a start checks again for a missing secret."""
MAX_SECRET_BYTES = 1024 * 1024
"""The limit for all secrets of a job together. Linux allows about 2 MiB for a command and its environment."""
SECRETS_TOO_LARGE = (
    "secretEnv: its values have {size} bytes, and at most 1048576 fit into an environment; name each secret once, or "
    "let the job read a file"
)
BEYOND: Mapping[str, frozenset[str]] = {
    START: frozenset({"starting"}),
    PREPARE: frozenset(),
    BEGIN: frozenset({"prepared", "starting"}),
}
"""States of an instance in which an effect has not happened yet, by effect kind."""
ENDING = frozenset({"stopping", "exited"})
ENDED = frozenset({"terminated", "released"})
"""Phases of a node that does not exist any more."""
DISCONNECTED = Unknown("the stream ended before the answer came")

Secrets = Callable[[str, str, str], str | None]
"""(project, secret, key) to value."""


Answered = Callable[[Answer], None]


class Promise(Protocol):
    """A pending answer. `result` raises TimeoutError if there is none in time."""

    def set_result(self, answer: Answer, /) -> None: ...
    def result(self, timeout: float | None = None, /) -> Answer: ...


class Stream(Protocol):
    """An open stream to one node. Both methods are thread-safe and do not block."""

    def deliver(self, command: Command) -> None: ...
    def close(self, reason: str) -> None: ...


class Connections:
    """The open streams to agents, and the commands that wait for an answer. Thread-safe."""

    def __init__(self, promise: Callable[[], Promise] = Future) -> None:
        self._promise = promise
        self._lock = threading.Lock()
        self._streams: dict[str, Stream] = {}
        self._waiting: dict[tuple[str, str], Answered] = {}
        self._unanswered: dict[str, set[str]] = {}
        self._returning: set[str] = set()

    def register(self, node: str, stream: Stream) -> None:
        """Send commands for this node through this stream from now on, and close an older one."""
        with self._lock:
            older = self._streams.get(node)
            self._returning.discard(node)
            self._streams[node] = stream
            lost = self._drop_waiting(node)
        if older is not None:
            older.close("the node has connected again")
        _fail(lost)

    def unregister(self, node: str, stream: Stream) -> bool:
        """Fail the commands that wait for the stream. False if the node has another stream by now."""
        with self._lock:
            if self._streams.get(node) is not stream:
                return False
            del self._streams[node]
            lost = self._drop_waiting(node)
        _fail(lost)
        return True

    def connected(self, node: str) -> bool:
        with self._lock:
            return node in self._streams

    def unanswered(self, node: str, effect: str) -> bool:
        """Whether the command was sent on the present stream and has no answer yet."""
        with self._lock:
            return effect in self._unanswered.get(node, ())

    def send(self, node: str, command: Command, *, seconds: float = ANSWER_SECONDS) -> Answer:
        """Send a command and wait for the answer, the end of the stream, or the timeout."""
        answer = self._promise()
        refusal = self.post(node, command, answer.set_result)
        if refusal is not None:
            return refusal
        try:
            return answer.result(seconds)
        except TimeoutError:
            return self.give_up(node, command.effect, seconds) or answer.result(0.0)

    def post(self, node: str, command: Command, answered: Answered) -> Answer | None:
        """Send a command. Returns an answer if it was not sent, else calls `answered` once: with the node's, or when
        the stream ends.
        """
        key = (node, command.effect)
        with self._lock:
            stream = self._streams.get(node)
            if node in self._returning:
                return Deferred(f"{node} is connecting again", ABSENT_SECONDS)
            if stream is None:
                return Deferred(f"{node} is not connected", ABSENT_SECONDS)
            if key in self._waiting:
                return Unknown("a command for this effect is already in flight")
            self._waiting[key] = answered
            self._unanswered.setdefault(node, set()).add(command.effect)
            stream.deliver(command)
        return None

    def give_up(self, node: str, effect: str, seconds: float) -> Answer | None:
        """Wait no longer for the answer to a command, after so many seconds. None if it has come meanwhile."""
        with self._lock:
            waiting = self._waiting.pop((node, effect), None)
        return None if waiting is None else Unknown(f"{node} has not answered within {format_duration(seconds)}")

    def tell(self, node: str, command: Command) -> None:
        """Send a command without waiting for an answer. Does nothing if the node is not connected."""
        with self._lock:
            stream = self._streams.get(node)
        if stream is not None:
            stream.deliver(command)

    def settle(self, node: str, effect: str, answer: Answer) -> bool:
        """Deliver a node's answer; False if the command does not wait any more."""
        with self._lock:
            self._unanswered.get(node, set()).discard(effect)
            waiting = self._waiting.pop((node, effect), None)
        if waiting is None:
            return False
        waiting(answer)
        return True

    def close(self, reason: str) -> None:
        """Close every stream, and send no more commands until the nodes connect again."""
        with self._lock:
            streams = list(self._streams.values())
            self._returning |= self._streams.keys()
        for stream in streams:
            stream.close(reason)

    def close_one(self, node: str, reason: str) -> None:
        """Like `close`, for one node."""
        with self._lock:
            stream = self._streams.get(node)
            if stream is not None:
                self._returning.add(node)
        if stream is not None:
            stream.close(reason)

    def _drop_waiting(self, node: str) -> list[Answered]:
        self._unanswered.pop(node, None)
        return [self._waiting.pop(key) for key in list(self._waiting) if key[0] == node]


def _fail(lost: list[Answered]) -> None:
    for answered in lost:
        answered(DISCONNECTED)


class AgentDriver:
    """Starts and stops jobs through the agents. Their state comes from the reports in the store."""

    provider = "agents"
    creates = frozenset({START, PREPARE, BEGIN, PULL})
    safe: Mapping[str, Safety] = MappingProxyType(
        {**dict.fromkeys((START, PREPARE, BEGIN, STOP, PAUSE, APPLY, RESUME, WRITE), "token"), PULL: "condition"}
    )
    """An agent records every command by the effect's id, or by the number of the move, and repeats its first answer.

    It does not pull an image that it holds.
    """

    def __init__(
        self,
        connections: Connections,
        *,
        secrets: Secrets | None = None,
        texts: Texts = lambda _digest: None,
        seconds: float = ANSWER_SECONDS,
    ) -> None:
        self._connections = connections
        self._secrets = secrets
        self._texts = texts
        self.answer_seconds = seconds

    def observe(self, effect: EffectRecord, reader: FleetReader) -> Observation:
        """Judge by the agent's reports. Unknown while the node is silent, Absent once its instances are given up."""
        if effect.kind == PULL:
            return Absent()  # asking again does no harm, and tells
        found = _instance(effect, reader)
        if effect.kind in BEYOND and found is not None and found.state not in BEYOND[effect.kind]:
            return Applied(found.id, _about(found))
        if effect.kind == STOP and found is not None and found.state in ENDING:
            return Applied(found.id)
        if effect.kind in (RESUME, WRITE) and found is not None and not found.alive:
            return Applied(found.id)
        if not self._connections.connected(effect.target):
            node = reader.find(Ref("node", effect.target))
            if node is None and effect.kind in (STOP, RESUME):
                return Applied(effect.request["instance"])
            if node is None:
                return Rejected(f"{effect.target} was deleted", CANCELLED)
            return Absent() if _given_up(effect, node, reader) else Unknown(f"{effect.target} is silent")
        if self._connections.unanswered(effect.target, effect.id):
            return Unknown(f"{effect.target} has not answered yet")
        if effect.kind == STOP and found is None:
            return Applied(effect.request["instance"])
        if effect.kind in (*HANDOVERS, WRITE):
            return Absent()
        starting = found is not None and (effect.kind == START or found.state == "starting")
        if starting and effect.kind != STOP:
            return Unknown(f"{effect.target} is still working on it")
        return Absent()

    def apply(self, effect: EffectRecord) -> Answer:
        """Send one command and wait for the answer. The node carries it out once, even if it is sent again."""
        command = self._command(effect)
        if isinstance(command, Deferred | Rejected):
            return command
        return _about_effect(effect, self._connections.send(effect.target, command, seconds=self.answer_seconds))

    def post(self, effect: EffectRecord, answered: Answered) -> Answer | None:
        """Like `apply`, without waiting: see `PostingDriver`."""
        command = self._command(effect)
        if isinstance(command, Deferred | Rejected):
            return command
        return self._connections.post(effect.target, command, lambda answer: answered(_about_effect(effect, answer)))

    def give_up(self, effect: EffectRecord) -> Answer | None:
        return self._connections.give_up(effect.target, effect.id, self.answer_seconds)

    def _command(self, effect: EffectRecord) -> Command | Deferred | Rejected:
        try:
            match effect.kind:
                case "StartJob" | "PrepareJob":
                    secrets = self._secret_values(effect)
                    if isinstance(secrets, Deferred):
                        return secrets
                    size = sum(len(value.encode()) for value in secrets.values())
                    if size > MAX_SECRET_BYTES:
                        return Rejected(SECRETS_TOO_LARGE.format(size=size), INVALID_SPEC)
                    where = (effect.request["spec"].get("container") or {}).get("login")
                    login = self._login(effect, where)
                    if isinstance(login, Deferred):
                        return login
                    files = self._files(effect)
                    if isinstance(files, Deferred | Rejected):
                        return files
                    return start_of(effect, secrets, files=files, login=login, prepare=effect.kind == PREPARE)
                case "StartPreparedJob":
                    return begin_of(effect)
                case "StopJob":
                    return stop_of(effect)
                case "WriteFiles":
                    files = files_of(effect.request, self._texts, lambda _field, _where: "")  # its secrets stay
                    return files if isinstance(files, Deferred) else write_of(effect, files)
                case "PullImage":
                    login = self._login(effect, effect.request.get("login"))
                    if isinstance(login, Deferred):
                        return login
                    return pull_of(effect, login)
                case "PauseOutput":
                    return handover_of(effect, "pause")
                case "ApplyPosition":
                    return handover_of(effect, "apply")
                case "ResumeOutput":
                    return handover_of(effect, "resume")
                case other:
                    return Rejected(f"agents do not support the effect {other}", "UNSUPPORTED")
        except (KeyError, ValueError) as error:
            return Rejected(f"the request cannot be read: {error}", INVALID_SPEC)

    def _files(self, effect: EffectRecord) -> tuple[File, ...] | Deferred | Rejected:
        files = files_of(effect.request, self._texts, lambda field, where: self._secret_value(effect, field, where))
        if isinstance(files, Deferred):
            return files
        excess = sum(len(file.text.encode()) for file in files if file.secret) - MAX_SECRET_BYTES
        if excess > 0:
            return Rejected(f"files: its secrets are {excess} bytes larger than {MAX_SECRET_BYTES}", INVALID_SPEC)
        return files

    def _secret_values(self, effect: EffectRecord) -> dict[str, str] | Deferred:
        values = {}
        for name, where in effect.request["spec"].get("secretEnv", {}).items():
            value = self._secret_value(effect, f"secretEnv.{name}", where)
            if isinstance(value, Deferred):
                return value
            values[name] = value
        return values

    def _login(self, effect: EffectRecord, where: Mapping[str, str] | None) -> str | Deferred:
        """USER:PASSWORD for the registry, empty if the job names no secret for it."""
        return "" if where is None else self._secret_value(effect, "container.login", where)

    def _secret_value(self, effect: EffectRecord, field: str, where: Mapping[str, str]) -> str | Deferred:
        project, secret, key = effect.request["project"], where["secret"], where["key"]
        value = self._secrets(project, secret, key) if self._secrets is not None else None
        if value is not None:
            return value
        return Deferred(missing_secret(field, secret, key), SECRET_SECONDS)


def _about_effect(effect: EffectRecord, answer: Answer) -> Answer:
    """The answer of a node with the id of what the effect is about."""
    if effect.kind == PAUSE or not isinstance(answer, Applied):
        return answer
    return Applied(effect.request["image" if effect.kind == PULL else "instance"], answer.detail)


def _given_up(effect: EffectRecord, node: Resource[Any, Any], reader: FleetReader) -> bool:
    """Whether the effect on a disconnected node no longer counts. Under `hold` and `stop` an instance may be kept."""
    if node.spec.provider != "agent" and node.status.boot_id is None:
        return True  # its machine has never booted
    if node.status.phase != "lost":
        return node.status.phase in ENDED
    job = reader.find(effect.owner)
    start = effect if effect.kind == START else None
    runs = effect.kind in (START, BEGIN)
    waits = runs and isinstance(job, Job) and not gives_up_lost_instance(job.spec.on_disconnect, start)
    return not waits or node.status.given_up


def _instance(effect: EffectRecord, reader: FleetReader) -> Instance | None:
    wanted = effect.request["instance"]
    return next((found for found in reader.instances(uid=effect.uid) if found.id == wanted), None)


def _about(found: Instance) -> dict[str, int]:
    return {} if found.pid is None else {"pid": found.pid}
