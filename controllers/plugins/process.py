"""The child process that runs the plugins: starts it, asks it within a deadline, and kills it with its children."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import IO

import structlog

from rmctl.controllers.definitions.ipc.channel import Channel, ConnectionClosed
from rmctl.placement.plugins.sandbox import MOST_TEXT, readable
from rmctl.resources.canonical_json import Document

log = structlog.get_logger("rmctl.plugins")
MODULE = "rmctl.controllers.plugins.worker"
OURS = ("PYTHONPATH", "PYTHONUNBUFFERED")
"""Variables for the child alone; its own children do not get them."""
GRACE_SECONDS = 1.0
MOST_LINES = 200
"""At most so many lines of a child's output are logged; the rest is read and dropped."""


class Child:
    """Only `let_go` is thread-safe."""

    def __init__(self, files: Sequence[str], memory_bytes: int) -> None:
        """Raises OSError."""
        self.loaded = False
        with ExitStack() as given, ExitStack() as kept:
            self._end, theirs = socket.socketpair()
            kept.callback(self._end.close)
            given.callback(theirs.close)
            alive, life = os.pipe()
            given.callback(os.close, alive)
            self._life = kept.enter_context(os.fdopen(life, "wb", buffering=0))
            self._mark = kept.enter_context(_scratch_file()).fileno()
            self._popen = _start((theirs.fileno(), alive, self._mark), memory_bytes, files)
            self._ended = kept.pop_all()
        self._channel = Channel(self._end)
        output = self._popen.stdout
        assert output is not None
        threading.Thread(target=_log_output, args=(output,), name="plugins-output", daemon=True).start()

    @property
    def at(self) -> int:
        """The number of the rule that runs; 0 if none does."""
        return int.from_bytes(os.pread(self._mark, 4, 0), "big")

    def ask(self, words: bytes, seconds: float) -> Document | None:
        """The answer; None if there is none in time. Raises ConnectionClosed."""
        try:
            self._end.settimeout(seconds)
            self._end.sendall(words)
        except TimeoutError:
            return None
        except OSError as error:
            raise ConnectionClosed(str(error)) from error
        return self._channel.receive(seconds)

    def first_word(self, seconds: float) -> Document | None:
        """The message that the child sends once it has loaded; None if there is none yet. Raises ConnectionClosed."""
        look = select.poll()
        look.register(self._end, select.POLLIN)
        return self._channel.receive(seconds or 1.0) if look.poll(seconds * 1000) else None

    def let_go(self) -> None:
        """Kill the child from any thread. A thread that waits for its answer gets ConnectionClosed."""
        self._life.close()

    def end(self) -> str:
        """Kill the child with its children, and describe how it ended."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._popen.pid, signal.SIGKILL)
        self._ended.close()
        try:
            code = self._popen.wait(GRACE_SECONDS)
        except subprocess.TimeoutExpired:
            return "signal 9 that the kernel has not delivered yet"
        return f"exit code {code}" if code >= 0 else f"signal {-code}"


def _scratch_file() -> IO[bytes]:
    """In memory, so that it works on a full disk, unless this build of Python lacks `memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("rmctl-plugins"), "r+b")
    return tempfile.TemporaryFile(prefix="rmctl-plugins-")


def _start(given: Sequence[int], memory_bytes: int, files: Sequence[str]) -> subprocess.Popen[bytes]:
    """The child finds packages in the same places as the server."""
    return subprocess.Popen(
        [sys.executable, "-P", "-m", MODULE, *map(str, given), str(memory_bytes), *files],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        pass_fds=given,
        env={**os.environ, **dict.fromkeys(OURS, "1"), "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        start_new_session=True,
    )


def _log_output(output: IO[bytes]) -> None:
    """Log the output of the child, up to MOST_LINES lines."""
    with output:
        for _ in range(MOST_LINES):
            line = output.readline(MOST_TEXT)
            if not line:
                return
            log.info("a plugin printed", text=readable(line.decode(errors="replace").rstrip("\n")))
        log.warning("a plugin prints too much: the rest is dropped", lines=MOST_LINES)
        while output.read(65536):
            pass
