"""Starts rmctl processes from a fork server that has already imported rmctl.

Imports are most of the cost of a short-lived server, agent or client. A forked process has its own pid, environment,
working directory and standard streams, and can be killed like any other.
"""

from __future__ import annotations

import atexit
import io
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from functools import cache
from multiprocessing import connection, forkserver, reduction
from pathlib import Path
from typing import IO

READ_AT_EXEC = ("LD_", "PYTHON", "LANG", "LC_", "TZ", "GRPC_")
"""Prefixes of the variables that the loader, the interpreter or a native library reads only once."""

_context = multiprocessing.get_context("forkserver")
_polling = threading.Lock()
"""An exit status can be read only once: a second thread would get 255. Starting a process polls all others."""


def can_fork(environment: Mapping[str, str]) -> bool:
    """Whether a forked process would behave the same as a process executed with this environment."""
    return _read_at_exec(environment) == _fork_server()


@cache
def _fork_server() -> dict[str, str]:
    _context.set_forkserver_preload(["tests.support.preload"])
    forkserver.ensure_running()
    return _read_at_exec(os.environ)


def _read_at_exec(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_EXEC)}


class Forked:
    """A running rmctl command, with the part of `subprocess.Popen` that tests use. Its stdout is a text pipe."""

    def __init__(
        self, args: Sequence[str], *, env: Mapping[str, str], cwd: Path | None, stdin: IO[str], stderr: IO[str]
    ) -> None:
        reader, writer = os.pipe()
        streams = [_Descriptor(fd) for fd in (stdin.fileno(), writer, stderr.fileno())]
        self.args = ["rmctl", *args]
        self._process = _context.Process(target=_run, args=(self.args, dict(env), cwd or Path.cwd(), streams))
        with _polling:
            self._process.start()
        os.close(writer)
        self.pid: int = self._process.pid
        self.stdout = os.fdopen(reader)

    @property
    def returncode(self) -> int | None:
        with _polling:
            return self._process.exitcode

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            connection.wait([self._process.sentinel], timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:  # the fork server has reaped it, and is about to report that
                pass

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class _Descriptor(int):
    """Pickles as a duplicate in the forked process."""

    def __reduce__(self):
        return _detach, (reduction.DupFd(int(self)),)


def _detach(duplicate) -> int:
    return duplicate.detach()


def _run(args: list[str], environment: dict[str, str], cwd: Path, streams: list[int]) -> None:
    from rmctl.cli.main import main

    sys.stdin.close()
    for target, descriptor in enumerate(streams):
        os.dup2(descriptor, target)
        os.close(descriptor)
    sys.stdin = _text_stream(0, "r")
    sys.stdout = _text_stream(1, "w")
    sys.stderr = _text_stream(2, "w", errors="backslashreplace", buffering=1)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(cwd)
    sys.argv = args
    try:
        sys.exit(main())
    finally:  # multiprocessing exits with os._exit
        threading._shutdown()
        atexit._run_exitfuncs()


def _text_stream(descriptor: int, mode: str, **options) -> io.TextIOWrapper:
    return open(descriptor, mode, closefd=False, **options)
