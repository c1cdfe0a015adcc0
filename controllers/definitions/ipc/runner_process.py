"""Starts runner processes under a guard, and stops them along with their descendants."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from rmctl import resources
from rmctl.controllers.definitions.ipc import guard
from rmctl.controllers.definitions.ipc.channel import LOCATION_PREFIX, ConnectionClosed
from rmctl.controllers.definitions.ipc.child import ChildProcess
from rmctl.controllers.definitions.ipc.leftovers import RunnerMark, find_lease_file, kill_marked
from rmctl.controllers.definitions.ipc.masking import MaskedChannel, SecretMask
from rmctl.controllers.definitions.ipc.output import RunnerOutput
from rmctl.controllers.definitions.ipc.sealer import KeylessSealer, Sealer
from rmctl.resources.canonical_json import Document

MODULE = "rmctl.controllers.definitions.runner.main"
INHERITED_VARIABLES = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "TZ", "TMPDIR", "XDG_CONFIG_HOME", "VIRTUAL_ENV")
GRACE_SECONDS = 2.0
SEND_TIMEOUT_SECONDS = 30.0
"""A process that does not read its messages within this timeout is stopped."""
SQL_ERROR_TRAILERS = ("(Background on this error", "[SQL: ", "[parameters: ")
"""Prefixes of the lines that SQLAlchemy appends to an error. They do not describe its cause."""


@dataclass(frozen=True)
class RunnerLimits:
    """A runner process's limits. `memory_bytes` includes its descendants, and 0 means unlimited."""

    memory_bytes: int = 1024 * 1024 * 1024
    load_seconds: float = 10.0
    grace_seconds: float = GRACE_SECONDS
    pass_on: tuple[str, ...] = field(default=())
    """Server environment variables to pass to definitions, in addition to INHERITED_VARIABLES."""
    server: str = ""
    """The server's address, passed to definitions as RMCTL_SERVER unless `pass_on` includes that variable."""
    sealer: Sealer = field(default_factory=KeylessSealer, compare=False)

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

    def new_mask(self) -> SecretMask:
        return SecretMask(self.sealer, (os.environ[name] for name in self.pass_on if name in os.environ))


@dataclass(frozen=True)
class DefinitionOptions:
    """`plan` has the fields that are open to a viewer's plan, and is None if plans must not run the definition."""

    plan: frozenset[str] | None = None
    log_role: str = "admin"

    @classmethod
    def parse(cls, loaded: Document) -> DefinitionOptions:
        fields = loaded.get("plan")
        log_role = "operator" if loaded.get("logs") == "operators" else "admin"
        return cls(frozenset(map(str, fields)) if isinstance(fields, list) else None, log_role)


class RunnerProcess(ChildProcess):
    """A runner process for a single file. The direct child is its guard; after `load`, `pid` is the runner's.

    `pid_directory` holds the files that `leftovers` describes.
    """

    runs_batches = True

    def __init__(self, path: Path, digest: str, limits: RunnerLimits, pid_directory: Path | None) -> None:
        self.path = path
        self.digest = digest
        self.deadline = 0.0
        self.options = DefinitionOptions()
        self.interrupted = False
        self._limits = limits
        self.output = RunnerOutput()
        self._stop_lock = threading.Lock()
        self._guard_report: Document = {}
        self._mark = RunnerMark(pid_directory)
        self._control, guard_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        lease_file = find_lease_file(pid_directory) or ""
        arguments = (guard_end.fileno(), self._mark.value, limits.memory_bytes, lease_file, MODULE, digest, path)
        with guard_end:
            try:
                super().__init__(
                    guard.__name__,
                    list(map(str, arguments)),
                    memory_bytes=0,
                    environment={**limits.environment, "PYTHONHASHSEED": "0"},  # a replay must order sets the same way
                    read_output=self.output.read,
                    directory=path.parent,
                    pass_fds=(guard_end.fileno(),),
                )
            except OSError:
                self._control.close()
                self._mark.forget()
                raise
        self.channel = MaskedChannel(self.socket, limits.new_mask(), send_timeout=SEND_TIMEOUT_SECONDS)

    @property
    def out_of_memory(self) -> bool:
        """Whether the guard killed the runner for exceeding its memory limit. The process must have been stopped."""
        return self._guard_report.get("cause") == guard.OUT_OF_MEMORY

    @property
    def tail(self) -> str:
        """The most recent output, with secrets masked."""
        return self.output.peek(self.channel.mask)

    def take_output(self) -> str:
        return self.output.take(self.channel.mask)

    def load(self) -> Document:
        """Wait for the file to load. Return a `loaded` message with its deadline, or `unusable` with the reason."""
        try:
            response = self.channel.receive(self._limits.load_seconds)
        except ConnectionClosed:
            self.stop(now=True)
            reason = self._kill_reason() or f"the process exited while loading it{self._last_line()}"
            return {"unusable": f"{self.path}: {reason}"}
        if response is None:
            self.stop()
            return {"unusable": f"{self.path}: loading timed out after {self._limits.load_seconds:g} s"}
        with self._stop_lock:
            self._read_guard_reports(0.0)
        return response

    def stop(self, *, now: bool = False) -> None:
        """Send SIGTERM unless `now` is set, then kill the runner and its descendants, and wait until they are gone."""
        if self.exit_code is None and not now:
            self.terminate(self._limits.grace_seconds)
        with self._stop_lock:
            if self.exit_code is not None:
                return
            self.signal(signal.SIGKILL)
            self._read_guard_reports(guard.KILL_TIMEOUT_SECONDS + GRACE_SECONDS)
            super().signal(signal.SIGKILL)
            if "code" not in self._guard_report:  # the guard was killed or is frozen
                kill_marked(self._mark.value)
            self.kill()
            self._control.close()
            self._mark.forget()
            self._output_reader.join(self._limits.grace_seconds)

    def signal(self, number: signal.Signals) -> None:
        """SIGTERM reaches the runner's process group, and SIGKILL all of its descendants."""
        if number == signal.SIGKILL:
            with suppress(OSError):
                self._control.shutdown(socket.SHUT_WR)
        else:
            super().signal(number)

    def interrupt(self) -> None:
        """Send SIGTERM now and SIGKILL after the grace period, without blocking. The connection then closes."""
        self.interrupted = True
        self.signal(signal.SIGTERM)
        kill_timer = threading.Timer(self._limits.grace_seconds, self.signal, [signal.SIGKILL])
        kill_timer.daemon = True
        kill_timer.start()

    def exit_description(self) -> str:
        """Describe how the process exited, including its last line of output. The process must have been stopped."""
        if reason := self._kill_reason():
            return reason
        code = self._guard_report.get("code", self.exit_code)
        assert code is not None
        outcome = f"killed by signal {-code}" if code < 0 else f"exited with code {code}"
        return (
            f"the runner was {outcome}{self._last_line()}" if code < 0 else f"the runner {outcome}{self._last_line()}"
        )

    def location_suffix(self) -> str:
        """Return the location at which the reconcile was interrupted, as ", at FILE:LINE", or "" if it is unknown."""
        locations = [line for line in self.tail.splitlines() if line.startswith(LOCATION_PREFIX)]
        return f", at {locations[-1].removeprefix(LOCATION_PREFIX)}" if locations else ""

    def _read_guard_reports(self, timeout_seconds: float) -> None:
        """Collect the guard's reports until it exits, or has sent none for `timeout_seconds`."""
        with suppress(OSError):
            self._control.settimeout(timeout_seconds)
            while packet := self._control.recv(4096):
                self._guard_report |= json.loads(packet)
        self.pid = self._guard_report.get("pid", self.pid)

    def _kill_reason(self) -> str:
        if self.out_of_memory:
            return (
                f"out of memory: the runner and its subprocesses used more than {self._limits.memory_bytes >> 20} MiB; "
                "raise definitions.memoryMiB in the server's settings"
            )
        if self._guard_report.get("cause") == guard.LEASE_EXPIRED:
            return "the runner was stopped: its server could not renew its lease"
        return ""

    def _last_line(self) -> str:
        lines = [
            line for line in self.tail.strip().splitlines() if line.strip() and not line.startswith(SQL_ERROR_TRAILERS)
        ]
        return f": {lines[-1][:200]}" if lines else ""
