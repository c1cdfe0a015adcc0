"""Starts runner processes in their own process groups, and stops them along with their descendants."""

from __future__ import annotations

import os
import signal
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import psutil
import structlog

from rmctl import resources
from rmctl.controllers.definitions.ipc.channel import LOCATION_PREFIX, Channel, ConnectionClosed, mask
from rmctl.controllers.definitions.ipc.child import ChildProcess
from rmctl.resources.canonical_json import Document

log = structlog.get_logger("rmctl.runner")
MODULE = "rmctl.controllers.definitions.runner.main"
INHERITED_VARIABLES = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "TZ", "TMPDIR", "XDG_CONFIG_HOME", "VIRTUAL_ENV")
GRACE_SECONDS = 2.0
SEND_TIMEOUT_SECONDS = 30.0
"""A process that does not read its messages within this timeout is stopped."""
TAIL_BYTES = 16 * 1024
SQL_ERROR_TRAILERS = ("(Background on this error", "[SQL: ", "[parameters: ")
"""Prefixes of the lines that SQLAlchemy appends to an error. They do not describe its cause."""


@dataclass(frozen=True)
class RunnerLimits:
    """A runner process's limits. `memory_bytes` limits the address space, and 0 means unlimited."""

    memory_bytes: int = 1024 * 1024 * 1024
    load_seconds: float = 10.0
    grace_seconds: float = GRACE_SECONDS
    pass_on: tuple[str, ...] = field(default=())
    """Server environment variables to pass to definitions, in addition to INHERITED_VARIABLES."""
    server: str = ""
    """The server's address, passed to definitions as RMCTL_SERVER unless `pass_on` includes that variable."""

    @property
    def environment(self) -> dict[str, str]:
        """The runner's environment. It imports packages from the same location as the server."""
        allowed = (*INHERITED_VARIABLES, *self.pass_on)
        inherited = {key: value for key, value in os.environ.items() if key in allowed or key.startswith("LC_")}
        defaults = {"RMCTL_SERVER": self.server} if self.server else {}
        return {
            **defaults,
            **inherited,
            "PYTHONPATH": str(Path(resources.__file__).parents[2]),
            "PYTHONUNBUFFERED": "1",
        }

    @property
    def secrets(self) -> tuple[str, ...]:
        """Values to mask in everything that a runner prints or sends."""
        return tuple(os.environ[name] for name in self.pass_on if name in os.environ)


class RunnerProcess(ChildProcess):
    """A runner process for a single file.

    `pid_directory` holds a file per running process, which `reap` uses to find a crashed server's runners.
    """

    def __init__(
        self, path: Path, digest: str, limits: RunnerLimits, pid_directory: Path | None, *, module: str = MODULE
    ) -> None:
        self.path = path
        self.digest = digest
        self.deadline = 0.0
        self.interrupted = False
        self._limits = limits
        self._mask = mask(limits.secrets)
        self._tail = bytearray()
        super().__init__(
            module,
            [digest, str(path)],
            memory_bytes=limits.memory_bytes,
            environment=limits.environment,
            read_output=self._read_tail,
            directory=path.parent,
        )
        self.channel = Channel(self.socket, secrets=limits.secrets, send_timeout=SEND_TIMEOUT_SECONDS)
        self._pid_file = None if pid_directory is None else pid_directory / str(self.pid)
        if self._pid_file is not None:
            self._pid_file.parent.mkdir(mode=0o700, exist_ok=True)
            with suppress(psutil.NoSuchProcess, OSError):
                self._pid_file.write_text(repr(psutil.Process(self.pid).create_time()))

    @property
    def tail(self) -> str:
        """The most recent output, with secrets masked."""
        return self._mask(bytes(self._tail).decode(errors="replace"))

    def load(self) -> Document:
        """Wait for the file to load. Return a `loaded` message with its deadline, or `unusable` with the reason."""
        try:
            response = self.channel.receive(self._limits.load_seconds)
        except ConnectionClosed:
            self.stop(now=True)
            return {"unusable": f"{self.path}: the process exited while loading it{self._last_line()}"}
        if response is None:
            self.stop()
            return {"unusable": f"{self.path}: loading timed out after {self._limits.load_seconds:g} s"}
        return response

    def stop(self, *, now: bool = False) -> None:
        """Stop the process and its descendants with SIGTERM, then SIGKILL. With `now`, send only SIGKILL."""
        if self.exit_code is not None:
            return
        if not now:
            self.terminate(self._limits.grace_seconds)
        self.kill()
        if self._pid_file is not None:
            self._pid_file.unlink(missing_ok=True)
        self._output_reader.join(self._limits.grace_seconds)

    def interrupt(self) -> None:
        """Send SIGTERM now and SIGKILL after the grace period, without blocking. The connection then closes."""
        self.interrupted = True
        self.signal(signal.SIGTERM)
        kill_timer = threading.Timer(self._limits.grace_seconds, self.signal, [signal.SIGKILL])
        kill_timer.daemon = True
        kill_timer.start()

    def exit_description(self) -> str:
        """Describe how the process exited, including its last line of output. The process must have been stopped."""
        code = self.exit_code
        assert code is not None
        outcome = f"killed by signal {-code}" if code < 0 else f"exited with code {code}"
        return (
            f"the runner was {outcome}{self._last_line()}" if code < 0 else f"the runner {outcome}{self._last_line()}"
        )

    def location_suffix(self) -> str:
        """Return the location at which the reconcile was interrupted, as ", at FILE:LINE", or "" if it is unknown."""
        locations = [line for line in self.tail.splitlines() if line.startswith(LOCATION_PREFIX)]
        return f", at {locations[-1].removeprefix(LOCATION_PREFIX)}" if locations else ""

    def _last_line(self) -> str:
        lines = [
            line for line in self.tail.strip().splitlines() if line.strip() and not line.startswith(SQL_ERROR_TRAILERS)
        ]
        return f": {lines[-1][:200]}" if lines else ""

    def _read_tail(self, output: IO[bytes]) -> None:
        with output:
            while chunk := os.read(output.fileno(), 65536):
                self._tail += chunk
                del self._tail[:-TAIL_BYTES]


def reap(pid_directory: Path) -> int:
    """Kill runners left by a crashed server and return their count. The caller must hold the data directory lock."""
    pid_directory.mkdir(mode=0o700, exist_ok=True)
    stopped = 0
    for pid_file in sorted(pid_directory.iterdir()):
        with suppress(psutil.Error, OSError, ValueError):
            if psutil.Process(int(pid_file.name)).create_time() == float(pid_file.read_text()):
                os.killpg(int(pid_file.name), signal.SIGKILL)
                log.warning("killed an orphaned runner from a previous server", pid=int(pid_file.name))
                stopped += 1
        pid_file.unlink(missing_ok=True)
    return stopped
