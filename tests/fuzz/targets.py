"""The fuzz targets: each feeds bytes to a parser and asserts what must hold for any input."""

from __future__ import annotations

import io
import json
import math
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from http.client import HTTPResponse
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from rmctl.agent.containers.engine import Engine, EngineUnreachable
from rmctl.agent.errors import InvalidSpec
from rmctl.agent.jobs import handover
from rmctl.agent.jobs.environment import fill
from rmctl.api.proto.translate import MAX_HANDOVER_BYTES
from rmctl.cli.compose.env_files import parse_env_file
from rmctl.cli.compose.findings import Location
from rmctl.cli.compose.interpolation import interpolate
from rmctl.cli.compose.nodes import Part, Scalar, Variable, VariableOrigin
from rmctl.cli.compose.report import ConversionReport
from rmctl.cli.compose.strings import literal
from rmctl.resources import selectors, streams
from rmctl.resources.canonical_json import MAX_DEPTH, canonical, depth
from rmctl.resources.documents.json import json_value, read_json
from rmctl.resources.documents.text import Malformed, single_document
from rmctl.resources.substitution import reference_names, with_values

REJECTED = object()
VALUES = {"a": "1", "port": "${a}", "param.x": "$", "": "}"}
CONFIDENTIAL = "§"
COMPOSE_VARIABLES = {"S": (Part(f"{CONFIDENTIAL}$S", (Variable("S", VariableOrigin.SHELL),)),), "E": ()}
MAX_READ_BYTES = 16 * 1024 * 1024
"""A buffered read allocates the full requested size, however few bytes arrive."""


class Target(NamedTuple):
    """`seeds` is the initial corpus, and `tokens` is the fuzzer's dictionary."""

    check: Callable[[bytes], None]
    seeds: tuple[bytes, ...]
    tokens: tuple[bytes, ...]


def check_stream(data: bytes) -> None:
    """Frames do not depend on how the bytes are split, and any status or request is either parsed or Malformed."""

    def parse(size: int) -> list[streams.Frame | str]:
        buffer, parsed = bytearray(), list[streams.Frame | str]()
        try:
            for start in range(0, len(data), size):
                buffer += data[start : start + size]
                while frame := streams.take_frame(buffer, frozenset(streams.StreamChannel)):
                    parsed.append(frame)
        except streams.MalformedStream as error:
            parsed.append(error.message)
        return parsed

    parsed = parse(len(data) or 1)
    assert parsed == parse(3)
    frames = [frame for frame in parsed if isinstance(frame, streams.Frame)]
    assert data.startswith(b"".join(frame.encode() for frame in frames))
    for text in (data, *(frame.data for frame in frames)):
        with suppress(streams.MalformedStream):
            streams.parse_status(text)
        try:
            document = json.loads(text)
        except (ValueError, RecursionError):
            continue
        with suppress(streams.MalformedStream):
            streams.parse_request(document)


def check_json(data: bytes) -> None:
    """Both readers accept exactly what `json` accepts within our limits, with the same value."""
    text = data.decode(errors="replace")
    scanned = _parsed(lambda: single_document(read_json(text)), text)
    assert repr(_parsed(lambda: json_value(text), text)) == repr(scanned)
    if not re.search("^---", text, re.MULTILINE):
        assert repr(scanned) == repr(_strict_json(text))


def _parsed(parse: Callable[[], Any], text: str) -> Any:
    try:
        return parse()
    except Malformed as error:
        offset, message = error.offset, error.text
    assert 0 <= offset <= len(text)
    message.encode()
    return REJECTED


def _strict_json(text: str) -> Any:
    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(dict(pairs)) < len(pairs):
            raise ValueError
        return dict(pairs)

    def integer(digits: str) -> int:
        if not -(2**63) <= int(digits) < 2**63:
            raise ValueError
        return int(digits)

    def real(digits: str) -> float:
        value = float(digits)
        underflows = value == 0 and Decimal(digits.lower().partition("e")[0]) != 0
        if math.isinf(value) or underflows or 2**63 <= abs(value) < 1e21:
            raise ValueError
        return value

    try:
        value = json.loads(text, object_pairs_hook=unique, parse_int=integer, parse_float=real)
        canonical(value).encode()  # rejects NaN, infinities and lone surrogates
    except (ValueError, RecursionError):
        return REJECTED
    return REJECTED if depth(value) > MAX_DEPTH else value


def check_substitution(data: bytes) -> None:
    """The server and the agent find the same references as a character-by-character reference parser."""
    text = data.decode(errors="replace")
    parts = list(_split_references(text))
    names = [name for _, name in parts if name is not None]
    assert list(reference_names(text)) == names
    replaced = "".join(source if name is None else VALUES.get(name, source) for source, name in parts)
    assert with_values({"key": [text, 1]}, VALUES) == {"key": [replaced, 1]}
    try:
        filled = fill(text, VALUES, "command")
    except InvalidSpec:
        assert not set(names) <= set(VALUES)
    else:
        assert filled == "".join(
            source.replace("$${", "${") if name is None else VALUES[name] for source, name in parts
        )


def _split_references(text: str) -> Iterator[tuple[str, str | None]]:
    """Yields each piece of the string, with its name if it is a reference."""
    at = 0
    while at < len(text):
        if text.startswith("$${", at):
            end, name = at + 3, None
        elif text.startswith("${", at) and (close := text.find("}", at)) >= 0:
            end, name = close + 1, text[at + 2 : close]
        else:
            end, name = at + 1, None
        yield text[at:end], name
        at = end


def check_interpolation(data: bytes) -> None:
    """A string expands or is reported, `$$` protects any text, and a variable's value is always attributed to it."""
    text, location = data.decode(errors="replace").replace(CONFIDENTIAL, ""), Location("compose.yaml", 1)
    report = ConversionReport()
    escaped = interpolate(literal(text.replace("$", "$$"), location), COMPOSE_VARIABLES, report)
    assert (escaped, report.findings) == (literal(text, location), ())
    expanded = interpolate(literal(text, location), COMPOSE_VARIABLES, report)
    assert isinstance(expanded, Scalar)
    assert (expanded.value is None) == report.has_errors
    assert "".join(part.text for part in expanded.parts) == (expanded.value or "")
    assert all(part.text and (CONFIDENTIAL in part.text) == part.is_external for part in expanded.parts)
    assert CONFIDENTIAL not in f"{expanded.quoted} {report.findings}"


def check_env_file(data: bytes) -> None:
    """Findings have a line and quote no value, and every parsed value survives being written back in quotes."""

    def parse(text: str, report: ConversionReport, *, is_raw: bool = False) -> dict[str, Scalar]:
        with report.limits():
            return parse_env_file(text, ".env", report, outer=COMPOSE_VARIABLES, earlier={}, is_raw=is_raw)
        return {}

    text = data.decode(errors="surrogateescape")
    for is_raw in (True, False):
        report = ConversionReport()
        assigned = parse(text, report, is_raw=is_raw)
        for finding in report.findings:
            assert 1 <= finding.location.line <= text.count("\n") + 1
            assert CONFIDENTIAL not in finding.message
        assert all(part.is_external for value in assigned.values() for part in value.parts)
    for scalar in assigned.values():
        if "\0" not in (value := str(scalar.value)) and len(value) < len(text):
            quoted = re.sub(r'[\\"$]', r"\\\g<0>", value)
            assert parse(f'A="{quoted}"', ConversionReport())["A"].value == value


def check_selector(data: bytes) -> None:
    """A selector is rejected with a column, or can be evaluated and stored. A device selector also round-trips."""
    text = data.decode(errors="replace")
    for parse in (selectors.parse, selectors.parse_devices):
        try:
            selector = parse(text)
        except selectors.SelectorError as error:
            column = error.column
        else:
            column = 1
            selector.matches({expression.key: "1.5" for expression in selector.expressions})
            stored = json.loads(canonical(selector.to_document()))
            if parse is selectors.parse_devices:
                assert parse(selectors.format_selector(selector)) == selectors.from_document(stored) == selector
        assert 1 <= column <= len(text) + 1
    with suppress(selectors.SelectorError):
        assert {field.key for field in selectors.parse_fields(text, ("a", "b.c")).expressions} <= {"a", "b.c"}


def check_handover(data: bytes) -> None:
    """Chunking does not change a job's lines, and each line yields a storable string or a sendable error.

    The first four bytes are chunk sizes. <LINE> and <TEXT> stand for long runs, to reach the size limits.
    """
    run = b"x" * (handover.MAX_LINE_BYTES // 2 - 1)
    sizes, stream = data[:4], data[4:].replace(b"<LINE>", run, 5).replace(b"<TEXT>", b"x" * (MAX_HANDOVER_BYTES - 1), 2)
    expected = [line if len(line) <= handover.MAX_LINE_BYTES else None for line in stream.split(b"\n")[:-1]]
    assert _handover_lines(_chunks(stream, sizes, scale=1 + len(stream) // 2048)) == expected
    for line in expected[:8]:
        for answer in ("", *handover.RESPONSE_TYPES.values()):
            try:
                text = handover.parse_response(line, answer)
            except handover.InvalidLine as fault:
                text = str(fault)
            else:
                sent = json.loads(line or b"")
                assert sent["type"] == answer
                assert text == sent.get({"ready": "payload", "paused": "position"}.get(answer), "")
            assert len(text.encode()) <= MAX_HANDOVER_BYTES


def _handover_lines(chunks: Iterator[bytes]) -> list[bytes | None]:
    async def read(_size: int) -> bytes:
        return next(chunks, b"")

    async def collect() -> list[bytes | None]:
        return [line async for line in handover._lines(SimpleNamespace(read=read))]

    try:
        collect().send(None)  # nothing blocks, so no event loop is needed
    except StopIteration as done:
        return done.value
    raise AssertionError("reading blocked")


def check_frames(data: bytes) -> None:
    """An engine's output is the same raw or with any HTTP chunking, and no header causes a large allocation.

    The first four bytes are chunk sizes.
    """
    sizes, stream = data[:4], data[4:]
    expected, at = [], 0
    while at + 8 <= len(stream):
        end = at + 8 + int.from_bytes(stream[at + 4 : at + 8])
        expected += [(stream[at], byte) for byte in stream[at + 8 : end]]
        at = end
    assert _output(_Socket(_chunks(stream, sizes)).makefile()) == expected
    body = b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in _chunks(stream, sizes))
    assert _output(_response(body + b"0\r\n\r\n", sizes)) == expected
    with suppress(EngineUnreachable):
        received = _output(_response(body[: len(body) // 2], sizes))
        assert received == expected[: len(received)]


def _output(source: Any) -> list[tuple[int, int]]:
    with source:
        return [(stream, byte) for stream, data in Engine(Path("unused"))._frames(source) for byte in data]


def _response(body: bytes, sizes: bytes) -> HTTPResponse:
    response = HTTPResponse(_Socket(_chunks(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + body, sizes)))
    response.begin()
    return response


class _Socket(io.RawIOBase):
    """Delivers one chunk per read."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, b""

    def makefile(self, _mode: str = "rb") -> io.BufferedReader:
        return _BoundedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._rest or next(self._chunks, b"")
        size = min(len(data), len(buffer))
        buffer[:size], self._rest = data[:size], data[size:]
        return size


class _BoundedReader(io.BufferedReader):
    def read(self, size: int | None = -1) -> bytes:
        assert size is not None
        assert size <= MAX_READ_BYTES, f"allocates {size} bytes"
        return super().read(size)


def _chunks(stream: bytes, sizes: bytes, scale: int = 1) -> Iterator[bytes]:
    at = 0
    for size in cycle(sizes or b"\0"):
        if at >= len(stream):
            return
        yield stream[at : (at := at + (size + 1) * scale)]


TARGETS = {
    "json": Target(
        check_json,
        (
            b'{"a": [1, -2.5e3, true, null], "b": "\\u00e9\\ud83d\\ude00\\n"}',
            b"{}\n--- # next\n[]",
            b"[" * 64 + b"]" * 64,
        ),
        (b"\\u", b"\\ud800", b"\\udc00", b"NaN", b"Infinity", b"false", b"\n---\n", b"9223372036854775807", b"e-400"),
    ),
    "substitution": Target(
        check_substitution,
        (b"--port=${port} $${a} ${param.x}{a}", b"${a${}"),
        (b"${", b"$${", b"}", b"${a}", b"${port}"),
    ),
    "interpolation": Target(
        check_interpolation,
        (b"a $S ${S} $$S ${U:-${E-x}} ${S:+-p $S}", b"${U:?why} ${S:-{a}}"),
        (
            b"$",
            b"${",
            b"}",
            b"{",
            b"S",
            b"E",
            b"U",
            b"${S",
            b"${E",
            b"${U",
            b":-",
            b"-",
            b":+",
            b"+",
            b":?",
            b"?",
            b"\n",
        ),
    ),
    "env-file": Target(
        check_env_file,
        (b'# a\nexport A=1 # b\nB = "$A\\n\\""\nC=\'$A\n\'\nS\nD: ${U:-d}', "A=§${B?§}\n§ §".encode()),
        (b"\nA=", b"\nB=", b"$A", b"${S}", b"${U:-", b"}", b"export ", b" #", b'"', b"'", b"\\", b"\n", "§".encode()),
    ),
    "selector": Target(
        check_selector,
        (b'product in (A, "B \\" C"), vram >= 79.5, !mig', b"example.org/tier notin (a,b),n<3,x!=,y", b"a==1,b.c!=2"),
        (b" in ", b" notin ", b">=", b"<=", b"!=", b"==", b"e99", b'\\"', b"000000000"),
    ),
    "handover": Target(
        check_handover,
        (
            b'\1\7\0\x40{"type": "ready", "payload": "\\u00e9"}\n{"type": "started"}\n',
            b'\x80\1\2\3{"type": "paused", "position": "<TEXT>7"}\n<LINE><LINE>..\n{"type": "applied"}\n',
        ),
        (b'"type"', b'"payload"', b'"position"', b"\\ud800", b"\\u0000", b"null", b"NaN", b"[[[[[[[[", b"\n"),
    ),
    "stream": Target(
        check_stream,
        (
            b"\1\0\0\0\3out\x09\0\0\0\0\4\0\0\0\4\0\x28\0\x78\xff\0\0\0\0",
            streams.status_frame(streams.Exit(3)).encode(),
            b'{"exec": {"command": ["sh"], "tty": true, "rows": 24, "timeoutSeconds": 1.5}}',
        ),
        (b"\0\0\0\0\1", b"\1\0\4\0\1", b'"error"', b'"connect"', b'"port"', b"\\ud800", b"NaN", b"null"),
    ),
    "frames": Target(
        check_frames,
        (b"\0\2\7\x20\1\0\0\0\0\0\0\3out\2\0\0\0\0\0\0\0\2\0\0\0\0\0\0\5error",),
        (b"\1\0\0\0\0\0\0\1", b"\2\0\0\0\0\0\1\0"),
    ),
}
