"""Manages the plugin child process: starts it, calls it with a timeout, and kills its process tree."""

from __future__ import annotations

import os
import select
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from typing import IO

import structlog

from rmctl.controllers.definitions.ipc.channel import ConnectionClosed, MessageChannel
from rmctl.controllers.definitions.ipc.child import ChildProcess
from rmctl.placement.plugins.sandbox import MAX_MESSAGE_CHARS, sanitize_message
from rmctl.resources.canonical_json import Document

log = structlog.get_logger("rmctl.plugins")
MODULE = "rmctl.controllers.plugins.worker"
GRACE_SECONDS = 1.0
MAX_LINES = 200
"""The maximum number of output lines logged per child. The rest is read and discarded."""


class PluginProcess(ChildProcess):
    """The plugin process. Only `abort` is thread-safe."""

    def __init__(self, files: Sequence[str], memory_bytes: int) -> None:
        """Start the process. Raises OSError if it cannot be started."""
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
        self._channel = MessageChannel(self.socket)

    @property
    def running_rule(self) -> int:
        """The number of the rule that is currently running, or 0 if there is none."""
        return int.from_bytes(os.pread(self._mark, 4, 0), "big")

    def call(self, payload: bytes, seconds: float) -> Document | None:
        """Send a request and return the response, or None on timeout. Raises ConnectionClosed."""
        try:
            self.socket.settimeout(seconds)
            self.socket.sendall(payload)
        except TimeoutError:
            return None
        except OSError as error:
            raise ConnectionClosed(str(error)) from error
        return self._channel.receive(seconds)

    def read_handshake(self, seconds: float) -> Document | None:
        """Return the child's post-load message, or None if it is still loading. Raises ConnectionClosed."""
        poller = select.poll()
        poller.register(self.socket, select.POLLIN)
        return self._channel.receive(seconds or 1.0) if poller.poll(seconds * 1000) else None

    def abort(self) -> None:
        """Kill the child from any thread. A thread that is waiting for a response gets ConnectionClosed."""
        self._life.close()

    def end(self) -> str:
        """Kill the child and its descendants, and return a description of its exit status."""
        self.kill(GRACE_SECONDS)
        self._descriptors.close()
        if (code := self.exit_code) is None:
            return "signal 9 (not yet delivered)"
        return f"exit code {code}" if code >= 0 else f"signal {-code}"


def _scratch_file() -> IO[bytes]:
    """Create an in-memory file, which works on a full disk. Falls back to disk if `memfd_create` is unavailable."""
    if hasattr(os, "memfd_create"):
        return os.fdopen(os.memfd_create("rmctl-plugins"), "r+b")
    return tempfile.TemporaryFile(prefix="rmctl-plugins-")


def _log_output(output: IO[bytes]) -> None:
    """Log the child's output, up to the line limit."""
    with output:
        for _ in range(MAX_LINES):
            line = output.readline(MAX_MESSAGE_CHARS)
            if not line:
                return
            log.info("plugin output", text=sanitize_message(line.decode(errors="replace").rstrip("\n")))
        log.warning("plugin output limit reached; discarding the rest", lines=MAX_LINES)
        while output.read(65536):
            pass
