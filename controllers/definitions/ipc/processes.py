"""Runner processes: started in their own process group, and stopped with everything that they started."""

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
from rmctl.controllers.definitions.ipc.channel import Channel, ConnectionClosed, mask
from rmctl.controllers.definitions.ipc.child import ChildProcess
from rmctl.resources.canonical_json import Document

log = structlog.get_logger("rmctl.runner")
MODULE = "rmctl.controllers.definitions.runner.main"
KEPT = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "TZ", "TMPDIR", "XDG_CONFIG_HOME", "VIRTUAL_ENV")
GRACE_SECONDS = 2.0
SEND_SECONDS = 30.0
"""A process that has not read its messages for so long is stopped."""
TAIL_BYTES = 16 * 1024
WAS_AT = "rmctl: was at "
"""Printed by a runner that is asked to stop, before the file and line where its pass was."""
ADVERTISING = ("(Background on this error", "[SQL: ", "[parameters: ")
"""Lines behind an error of the database library that do not say what was wrong."""


@dataclass(frozen=True)
class Limits:
    """Limits of a runner process. `memory_bytes` of address space; 0 means unlimited."""

    memory_bytes: int = 1024 * 1024 * 1024
    load_seconds: float = 10.0
    grace_seconds: float = GRACE_SECONDS
    pass_on: tuple[str, ...] = field(default=())
    """Variables of the server's environment that definitions get in addition to those in KEPT."""
    server: str = ""
    """The address of the server, which definitions get as RMCTL_SERVER unless `pass_on` names that."""

    @property
    def environment(self) -> dict[str, str]:
        """The environment of a runner. It imports packages from where the server does."""
        seen = (*KEPT, *self.pass_on)
        found = {key: value for key, value in os.environ.items() if key in seen or key.startswith("LC_")}
        own = {"RMCTL_SERVER": self.server} if self.server else {}
        return {**own, **found, "PYTHONPATH": str(Path(resources.__file__).parents[2]), "PYTHONUNBUFFERED": "1"}

    @property
    def secrets(self) -> tuple[str, ...]:
        """Values to mask in everything that a runner prints or sends."""
        return tuple(os.environ[name] for name in self.pass_on if name in os.environ)


class Process(ChildProcess):
    """One runner process for one file.

    `notes` is a folder with a file for each running process, from which `reap` finds the runners of a dead server.
    """

    def __init__(self, path: Path, digest: str, limits: Limits, notes: Path | None, *, module: str = MODULE) -> None:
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
        self.channel = Channel(self.socket, secrets=limits.secrets, patience=SEND_SECONDS)
        self._note = None if notes is None else notes / str(self.pid)
        if self._note is not None:
            self._note.parent.mkdir(mode=0o700, exist_ok=True)
            with suppress(psutil.NoSuchProcess, OSError):
                self._note.write_text(repr(psutil.Process(self.pid).create_time()))

    @property
    def tail(self) -> str:
        """The end of its output."""
        return self._mask(bytes(self._tail).decode(errors="replace"))

    def load(self) -> Document:
        """Wait for the file to be loaded: `loaded` with its deadline, or `unusable` with the reason."""
        try:
            said = self.channel.receive(self._limits.load_seconds)
        except ConnectionClosed:
            self.end(now=True)
            return {"unusable": f"{self.path}: the process exited while loading it{self._last_line()}"}
        if said is None:
            self.end()
            return {"unusable": f"{self.path}: timed out: not loaded after {self._limits.load_seconds:g} s"}
        return said

    def end(self, *, now: bool = False) -> None:
        """Stop the process and everything that it started, with SIGTERM and then SIGKILL; `now` sends only SIGKILL."""
        if self.exit_code is not None:
            return
        if not now:
            self.terminate(self._limits.grace_seconds)
        self.kill()
        if self._note is not None:
            self._note.unlink(missing_ok=True)
        self._output_reader.join(self._limits.grace_seconds)

    def interrupt(self) -> None:
        """Send SIGTERM, and SIGKILL after the grace period, without waiting. Its caller sees the closed connection."""
        self.interrupted = True
        self.signal(signal.SIGTERM)
        late = threading.Timer(self._limits.grace_seconds, self.signal, [signal.SIGKILL])
        late.daemon = True
        late.start()

    def exit_description(self) -> str:
        """How the process ended, and the last line that it printed. Call `end` first."""
        code = self.exit_code
        assert code is not None
        how = f"killed by signal {-code}" if code < 0 else f"exited with {code}"
        return f"the runner was {how}{self._last_line()}" if code < 0 else f"the runner {how}{self._last_line()}"

    def whereabouts(self) -> str:
        """The file and line where its pass was when it was stopped, or an empty text."""
        said = [line for line in self.tail.splitlines() if line.startswith(WAS_AT)]
        return f", at {said[-1].removeprefix(WAS_AT)}" if said else ""

    def _last_line(self) -> str:
        lines = [line for line in self.tail.strip().splitlines() if line.strip() and not line.startswith(ADVERTISING)]
        return f": {lines[-1][:200]}" if lines else ""

    def _read_tail(self, output: IO[bytes]) -> None:
        with output:
            while chunk := os.read(output.fileno(), 65536):
                self._tail += chunk
                del self._tail[:-TAIL_BYTES]


def reap(notes: Path) -> int:
    """Stop the runners that a dead server left, and return their number. Only for the holder of the folder's lock."""
    notes.mkdir(mode=0o700, exist_ok=True)
    stopped = 0
    for note in sorted(notes.iterdir()):
        with suppress(psutil.Error, OSError, ValueError):
            if psutil.Process(int(note.name)).create_time() == float(note.read_text()):
                os.killpg(int(note.name), signal.SIGKILL)
                log.warning("stopped a runner of an earlier server", pid=int(note.name))
                stopped += 1
        note.unlink(missing_ok=True)
    return stopped
