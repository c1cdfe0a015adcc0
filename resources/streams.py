"""The wire format of a stream into a job: its request, frames and final status."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

PROTOCOL = "rmctl-stream.v1"
PING_HEADER = "Rmctl-Ping-Seconds"
AGENT_TOO_OLD = "AgentTooOld"
HEADER = struct.Struct("!BI")
TERMINAL_SIZE = struct.Struct("!HH")
"""The data of a resize frame: rows, then columns."""
MAX_FRAME_BYTES = 256 * 1024
WINDOW_OPTIONS = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1536 * 1024))
"""A fixed gRPC window: large enough for a distant node, and a bound on what a stalled reader costs."""
PING_SECONDS = 5.0
SILENCE_SECONDS = 45.0
"""How long each party waits to read. Time that it spends blocked on a slow reader does not count."""
INDEX = "${task.index}"
MAX_ARGUMENTS = 256
MAX_COMMAND_BYTES = 64 * 1024


class StreamChannel(IntEnum):
    """Frame types. All but PING have the numbers of v5.channel.k8s.io."""

    INPUT = 0
    OUTPUT = 1
    ERROR = 2
    STATUS = 3
    RESIZE = 4
    PING = 9
    CLOSE = 255


FROM_CLIENT = frozenset({StreamChannel.INPUT, StreamChannel.RESIZE, StreamChannel.PING, StreamChannel.CLOSE})
FROM_AGENT = frozenset(
    {StreamChannel.OUTPUT, StreamChannel.ERROR, StreamChannel.STATUS, StreamChannel.PING, StreamChannel.CLOSE}
)
FIXED_SIZES = {StreamChannel.RESIZE: TERMINAL_SIZE.size, StreamChannel.PING: 0, StreamChannel.CLOSE: 0}


class Frame(NamedTuple):
    channel: StreamChannel
    data: bytes = b""

    def encode(self) -> bytes:
        return HEADER.pack(self.channel, len(self.data)) + self.data


class Exec(NamedTuple):
    """Run a command. It is killed after `timeout_seconds`, or once no data has moved for `idle_seconds`; 0 is never.

    Idle time counts only from the first input, or from the end of an empty one.
    """

    command: tuple[str, ...]
    tty: bool = False
    rows: int = 24
    columns: int = 80
    term: str = ""
    timeout_seconds: float = 0
    idle_seconds: float = 0
    main: bool = False
    """Run an interactive job's own command, and end the job with it. `command` then only names the program."""
    task: int | None = None
    """For an array, run the command in the slot of this task."""


class Read(NamedTuple):
    """Send a file or a directory to the client, as a tar archive."""

    path: str
    task: int | None = None
    results_bytes: int | None = None
    """Instead of the path, send the smallest files of the job and its tasks, up to this size, for `saved_results`."""

    @property
    def task_path(self) -> str:
        return self.path if self.task is None else self.path.replace(INDEX, str(self.task))


class Write(NamedTuple):
    """Unpack the client's tar archive, whose top-level entry is `name`."""

    path: str
    task: int | None = None
    name: str = "."


class Connect(NamedTuple):
    """Connect to one of the job's TCP ports."""

    port: int
    check: bool = False
    """Do not connect. If the port is on the agent's loopback interface, send the agent's `network_identity`."""


StreamRequest = Exec | Read | Write | Connect
REQUESTS: Mapping[str, type[StreamRequest]] = {"exec": Exec, "read": Read, "write": Write, "connect": Connect}


class Exit(NamedTuple):
    """The status of a stream that ran to its end."""

    code: int = 0
    signal: int = 0
    timed_out: bool = False


class StreamError(Exception):
    """The status of a stream that failed. `code` is an HTTP status code."""

    def __init__(self, code: int, reason: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason
        self.message = message
        self.hint = hint


class MalformedStream(StreamError):
    """A request or a frame violates the protocol."""

    def __init__(self, message: str) -> None:
        super().__init__(400, "BadRequest", message)


def split(channel: StreamChannel, data: bytes) -> Iterator[Frame]:
    return (Frame(channel, data[start : start + MAX_FRAME_BYTES]) for start in range(0, len(data), MAX_FRAME_BYTES))


def take_frame(buffer: bytearray, allowed: frozenset[StreamChannel]) -> Frame | None:
    """Remove the first frame from the buffer, or return None if it is incomplete. Raises MalformedStream."""
    if len(buffer) < HEADER.size or len(buffer) < (end := HEADER.size + data_size(buffer, allowed)):
        return None
    frame = Frame(StreamChannel(buffer[0]), bytes(buffer[HEADER.size : end]))
    del buffer[:end]
    return frame


def channel_of(message: bytes, allowed: frozenset[StreamChannel]) -> StreamChannel:
    """Return the type of an encoded frame. Raises MalformedStream unless the message is exactly one frame."""
    if len(message) < HEADER.size or len(message) != HEADER.size + data_size(message, allowed):
        raise MalformedStream(f"a message of {len(message)} bytes is not exactly one frame")
    return StreamChannel(message[0])


def data_size(header: bytes | bytearray, allowed: frozenset[StreamChannel]) -> int:
    """Return the number of bytes that follow a frame's header. Raises MalformedStream."""
    channel, size = HEADER.unpack_from(header)
    if channel not in allowed:
        raise MalformedStream(f"frame type {channel}: expected one of {', '.join(map(str, sorted(allowed)))}")
    if size > MAX_FRAME_BYTES or size != FIXED_SIZES.get(channel, size):
        expected = FIXED_SIZES.get(channel, f"at most {MAX_FRAME_BYTES}")
        raise MalformedStream(f"frame of type {channel} has {size} bytes: expected {expected}")
    return int(size)


def status_frame(status: Exit | StreamError) -> Frame:
    if isinstance(status, Exit):
        document: object = {"exit": {"code": status.code, "signal": status.signal, "timedOut": status.timed_out}}
    else:
        message = status.message[: MAX_FRAME_BYTES // 16]  # it may quote a long value, and escapes take up to 12 bytes
        document = {"error": {"code": status.code, "reason": status.reason, "message": message, "hint": status.hint}}
    return Frame(StreamChannel.STATUS, json.dumps(document).encode())


def parse_status(data: bytes) -> Exit | StreamError:
    """Raises MalformedStream."""
    try:
        document = json.loads(data)
    except (ValueError, RecursionError):
        document = None
    match document:
        case {"exit": {"code": int(code), "signal": int(signal), "timedOut": bool(timed_out)}} if (
            0 <= code < 256 and 0 <= signal < 128
        ):
            return Exit(code, signal, timed_out)
        case {"error": {"code": int(code), "reason": str(reason), "message": str(message), "hint": str(hint)}}:
            return StreamError(code, reason, message, hint)
    raise MalformedStream("status: expected an exit or an error")


def _is_text(value: object, max_length: int) -> bool:
    """Surrogates stand for bytes that are not UTF-8, as in `sys.argv`; no others can be passed to the system."""
    try:
        return (
            isinstance(value, str) and "\0" not in value and len(value.encode(errors="surrogateescape")) <= max_length
        )
    except UnicodeEncodeError:
        return False


def _is_command(value: object) -> bool:
    is_strings = isinstance(value, list) and all(isinstance(part, str) for part in value)
    parts: Any = value
    return is_strings and 0 < len(parts) <= MAX_ARGUMENTS and parts[0] and _is_text("".join(parts), MAX_COMMAND_BYTES)


Check = tuple[Callable[[Any], object], str]
"""A predicate for a field's value, and a description of the values that pass it."""


def _integer(low: int, high: int) -> Check:
    return lambda value: type(value) is int and low <= value <= high, f"an integer from {low} to {high}"


FLAG: Check = (lambda value: isinstance(value, bool), "true or false")
SECONDS: Check = (lambda value: type(value) in (int, float) and 0 <= value <= 1e9, "a number from 0 to 1000000000")
FIELD_CHECKS: Mapping[str, Check] = {
    "command": (_is_command, f"a program and its arguments, at most {MAX_ARGUMENTS} strings and 64 KiB, without NUL"),
    "tty": FLAG,
    "main": FLAG,
    "check": FLAG,
    "rows": _integer(0, 65535),
    "columns": _integer(0, 65535),
    "term": (lambda value: _is_text(value, 256), "a string of at most 256 bytes, without NUL"),
    "timeout_seconds": SECONDS,
    "idle_seconds": SECONDS,
    "path": (lambda value: value and _is_text(value, 4096), "a string of 1 to 4096 bytes, without NUL"),
    "name": (lambda value: _is_text(value, 255) and value not in ("", "..") and "/" not in value, "a file name"),
    "task": _integer(0, 2**63 - 1),
    "results_bytes": _integer(0, 2**63 - 1),
    "port": _integer(1, 65535),
}


def request_document(request: StreamRequest) -> dict[str, Any]:
    """Defaults are omitted, so that an older server or agent rejects only a new field that is in use."""
    defaults = request._field_defaults
    values = {name: value for name, value in request._asdict().items() if (name, value) not in defaults.items()}
    return {type(request).__name__.lower(): {_wire_name(name): value for name, value in values.items()}}


def parse_request(document: object) -> StreamRequest:
    """Raises MalformedStream. Values are not quoted, because a command's arguments may contain secrets."""
    kind, values = next(iter(document.items())) if isinstance(document, dict) and len(document) == 1 else ("", None)
    if kind not in REQUESTS or not isinstance(values, dict):
        raise MalformedStream(f"expected an object with exactly one of {', '.join(REQUESTS)}, whose value is an object")
    request_type = REQUESTS[kind]
    names = {_wire_name(name): name for name in request_type._fields}
    if unknown := values.keys() - names.keys():
        raise MalformedStream(f"unknown field {min(unknown)[:64]!a} in {kind}; valid fields: {', '.join(names)}")
    for key, name in names.items():
        is_valid, expected = FIELD_CHECKS[name]
        if (key in values or name not in request_type._field_defaults) and not is_valid(values.get(key)):
            raise MalformedStream(f"{kind}.{key}: expected {expected}")
    fields: Any = {names[key]: tuple(value) if isinstance(value, list) else value for key, value in values.items()}
    return request_type(**fields)


def _wire_name(name: str) -> str:
    return name[0] + name.title().replace("_", "")[1:]
