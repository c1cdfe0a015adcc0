"""Records what users see: HTTP responses, and the output and exit codes of commands."""

from __future__ import annotations

import io
import json
import os
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any

import httpx2

from rmctl.cli import main as cli
from rmctl.resources.version import VERSION

FROZEN_TIME = 1_790_000_000.0
HEADERS = ("content-type", "location", "warning")
PLACEHOLDERS = {
    rf"{re.escape(tempfile.gettempdir())}/[\w-]+(/pytest-\d+)?": "TMP",
    r"(?<=127\.0\.0\.1:)\d{5}": "PORT",
    rf"(pid\W+){os.getpid()}\b": r"\g<1>0",
    r"(generation \d+ after) \S+:": r"\1 DURATION:",  # how long a command waited, by the monotonic clock
    rf"\b{re.escape(VERSION)}\b": "VERSION",
}


class Outputs:
    """Passes each result to `record`, with its request or command line.

    Only the test's own thread is recorded, because the order of the others varies. A command's requests are not
    recorded, so it may get the same result in another way.
    """

    def __init__(self, record: Callable[[str, dict[str, Any]], None]) -> None:
        self._record = record
        self._is_enabled = False

    def install(self) -> None:
        """Call this before importing the tests, which keep references to `time.time` and to the CLI's `main`."""
        real_time = time.time
        time.time = lambda: FROZEN_TIME if self._is_enabled else real_time()
        cli.main = self._wrap_main(cli.main)
        httpx2.Client.send = self._wrap_send(httpx2.Client.send)

    @contextmanager
    def enabled(self) -> Iterator[None]:
        """Record, and freeze the wall clock."""
        self._is_enabled = True
        try:
            yield
        finally:
            self._is_enabled = False

    def _is_recording(self) -> bool:
        return self._is_enabled and threading.current_thread() is threading.main_thread()

    def _wrap_main(self, main: Callable[..., int]) -> Callable[..., int]:
        def record(words: Sequence[str] | None = None) -> int:
            if not self._is_recording():
                return main(words)
            out, err = io.BytesIO(), io.BytesIO()
            with redirect_stdout(_Tee(sys.stdout, out)), redirect_stderr(_Tee(sys.stderr, err)):
                code = main(words)
            result = {"code": code, "stdout": _lines(out.getvalue()), "stderr": _lines(err.getvalue())}
            self._record(_mask(" ".join(["rmctl", *(words or ())])), result)
            return code

        return record

    def _wrap_send(self, send: Callable[..., httpx2.Response]) -> Callable[..., httpx2.Response]:
        def record(client: httpx2.Client, request: httpx2.Request, **options: Any) -> httpx2.Response:
            response = send(client, request, **options)
            if self._is_recording():
                for hop in (*response.history, response):
                    self._record_response(hop, is_stream=options.get("stream", False))
            return response

        return record

    def _record_response(self, response: httpx2.Response, *, is_stream: bool) -> None:
        headers = {name: _mask(response.headers.get(name, "")) for name in HEADERS}
        body = None if is_stream else _parse_body(response.content)
        subject = f"{response.request.method} {response.request.url.raw_path.decode()}"
        self._record(_mask(subject), {"status": response.status_code, "headers": headers, "body": body})


class _Tee:
    """A text or binary stream that also writes to `copy`."""

    def __init__(self, stream: Any, copy: io.BytesIO) -> None:
        self._stream = stream
        self._copy = copy

    def write(self, data: str | bytes) -> int:
        written = self._stream.write(data)
        if threading.current_thread() is threading.main_thread():  # the test's server logs to the same stream
            self._copy.write(data.encode(errors="backslashreplace") if isinstance(data, str) else data)
        return written

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._stream, name)
        return _Tee(value, self._copy) if name == "buffer" else value


def _parse_body(content: bytes) -> Any:
    """JSON is compared field by field, and anything else line by line."""
    lines = _lines(content)
    try:
        return json.loads("\n".join(lines))
    except (ValueError, RecursionError):
        return lines


def _lines(content: bytes) -> list[str]:
    return _mask(content.decode(errors="backslashreplace")).split("\n")


def _mask(text: str) -> str:
    for pattern, placeholder in PLACEHOLDERS.items():
        text = re.sub(pattern, placeholder, text)
    return text
