"""The child process that runs the plugins: starts it, asks it within a deadline, and kills it with its children."""

from __future__ import annotations

import os
import select
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from typing import IO

import structlog

from rmctl.controllers.definitions.ipc.channel import Channel, ConnectionClosed
from rmctl.controllers.definitions.ipc.child import ChildProcess
from rmctl.placement.plugins.sandbox import MOST_TEXT, readable
from rmctl.resources.canonical_json import Document

log = structlog.get_logger("rmctl.plugins")
MODULE = "rmctl.controllers.plugins.worker"
OURS = ("PYTHONPATH", "PYTHONUNBUFFERED")
"""Variables for the child alone; its own children do not get them."""
GRACE_SECONDS = 1.0
MOST_LINES = 200
"""At most so many lines of a child's output are logged; the rest is read and dropped."""


class Child(ChildProcess):
    """Only `let_go` is thread-safe."""

    def __init__(self, files: Sequence[str], memory_bytes: int) -> None:
        """Raises OSError."""
        self.loaded = False
        with ExitStack() as temporary, ExitStack() as owned:
            life_reader, life_writer = os.pipe()
            temporary.callback(os.close, life_reader)
            self._life = owned.enter_context(os.fdopen(life_writer, "wb", buffering=0))
            self._mark = owned.enter_context(_scratch_file()).fileno()
            search_path = os.pathsep.join(filter(None, sys.path))
            super().__init__(
                MODULE,
                [str(life_reader), str(self._mark), *files],
                memory_bytes=memory_bytes,
                environment={**os.environ, "PYTHONUNBUFFERED": "1", "PYTHONPATH": search_path},
                read_output=_log_output,
                pass_fds=(life_reader, self._mark),
            )
            self._descriptors = owned.pop_all()
        self._channel = Channel(self.socket)

    @property
    def at(self) -> int:
        """The number of the rule that runs; 0 if none does."""
        return int.from_bytes(os.pread(self._mark, 4, 0), "big")

    def ask(self, words: bytes, seconds: float) -> Document | None:
        """The answer; None if there is none in time. Raises ConnectionClosed."""
        try:
            self.socket.settimeout(seconds)
            self.socket.sendall(words)
        except TimeoutError:
            return None
        except OSError as error:
            raise ConnectionClosed(str(error)) from error
        return self._channel.receive(seconds)

    def first_word(self, seconds: float) -> Document | None:
        """The message that the child sends once it has loaded; None if there is none yet. Raises ConnectionClosed."""
        look = select.poll()
        look.register(self.socket, select.POLLIN)
        return self._channel.receive(seconds or 1.0) if look.poll(seconds * 1000) else None

    def let_go(self) -> None:
        """Kill the child from any thread. A thread that waits for its answer gets ConnectionClosed."""
        self._life.close()

    def end(self) -> str:
        """Kill the child with its children, and describe how it ended."""
        self.kill(GRACE_SECONDS)
        self._descriptors.close()
        if (code := self.exit_code) is None:
            return "signal 9 that the kernel has not delivered yet"
        return f"exit code {code}" if code >= 0 else f"signal {-code}"


def _scratch_file() -> IO[bytes]:
    """In memory, so that it works on a full disk, unless this build of Python lacks `memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("rmctl-plugins"), "r+b")
    return tempfile.TemporaryFile(prefix="rmctl-plugins-")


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
