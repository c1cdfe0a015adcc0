"""Starts Python processes from a fork server that has already imported rmctl.

Imports are most of the cost of a short-lived server, agent or client. A forked process has its own pid, environment,
working directory and standard streams, and can be killed like any other.
"""

from __future__ import annotations

import atexit
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO, Any

from tests.support import fork_command
from tests.support.fork_command import NUMBER, RMCTL
from tests.support.preload import CLIENT_COMMANDS

ROOT = Path(__file__).resolve().parents[2]
ENTER_NETWORK = """\
import ctypes
with open("/proc/{pid}/ns/net") as namespace:
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace of process {pid}")
"""
READ_AT_EXEC = ("LD_", "PYTHON", "LANG", "LC_", "TZ", "GRPC_")
"""Prefixes of the variables that the loader, the interpreter or a native library reads only once."""
CLOCK_VARIABLES = ("LD_PRELOAD", "WALL_CLOCK")
"""Processes on a `WallClock` get fork servers of their own."""
ENVIRONMENT = dict(os.environ)
"""The fork servers' environment, before any test has changed it."""

_starting = threading.Lock()


def start_rmctl(*args: str, **options: Any) -> Forked | subprocess.Popen[str]:
    is_client = bool(args) and args[0] in CLIENT_COMMANDS
    return start_python(RMCTL, *args, preload="client" if is_client else "everything", **options)


def start_rmctl_in_network_of(pid: int, *args: str, **options: Any) -> Forked | subprocess.Popen[str]:
    """Like `nsenter --net --target=PID rmctl ARGS`."""
    return start_python(ENTER_NETWORK.format(pid=pid) + RMCTL, *args, **options)


def start_python(
    code: str,
    *args: object,
    env: Mapping[str, str] = os.environ,
    cwd: Path | None = None,
    stdin: IO[str] | None = None,
    stdout: IO[str] | None = None,
    stderr: IO[str],
    start_new_session: bool = False,
    preload: str = "everything",
) -> Forked | subprocess.Popen[str]:
    """Start `python -c CODE ARGS`, by forking if possible. By default, stdin is empty and stdout is a text pipe."""
    argv = [sys.executable, "-c", code, *map(str, args)]
    with Path(os.devnull).open() as null:
        options = {"env": env, "cwd": cwd, "stdin": stdin or null, "stderr": stderr}
        if can_fork(env):
            return Forked(argv, preload, stdout=stdout, start_new_session=start_new_session, **options)
        return subprocess.Popen(
            argv, stdout=stdout or subprocess.PIPE, text=True, start_new_session=start_new_session, **options
        )


def run_python(code: str, *args: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Like `start_python`, but wait for the process, and capture its output."""
    with tempfile.TemporaryFile("w+") as errors:
        process = start_python(code, *args, stderr=errors, **options)
        try:
            with process.stdout:
                out = process.stdout.read()
            process.wait()
        finally:
            process.kill()  # if the test has timed out
        errors.seek(0)
        return subprocess.CompletedProcess(process.args, process.returncode, out, errors.read())


@contextmanager
def forking_command(address: Path, tree: Path = ROOT, enter: Sequence[str] = ()) -> Iterator[Sequence[str]]:
    """Start a fork server on this socket path, and yield a command that any process can run instead of `rmctl`.

    `tree` may be an unpacked release. `enter` is a prefix for the fork server's command, such as `nsenter`.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as requests:
        requests.bind(str(address))
        if tree == ROOT:
            server = _start_fork_server(requests, "everything", ENVIRONMENT, enter)
        else:
            # Python searches its working directory first, so only the package `tests` comes from this checkout.
            server = _start_fork_server(requests, "release", ENVIRONMENT | {"PYTHONPATH": str(ROOT)}, enter, tree)
    try:
        yield (sys.executable, "-I", "-S", fork_command.__file__, str(address))
    finally:
        server.kill()
        server.wait()


def can_fork(environment: Mapping[str, str]) -> bool:
    """Whether a forked process would behave the same as a process executed with this environment.

    Only tests fork: soak tests and benchmarks must measure processes as users start them.
    """
    is_allowed = "PYTEST_VERSION" in os.environ and os.environ.get("RMCTL_EXEC") != "1"
    return is_allowed and _read_at_exec(environment) == _read_at_exec(ENVIRONMENT | dict(_clock(environment)))


def _clock(environment: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    return tuple((name, environment[name]) for name in CLOCK_VARIABLES) if "WALL_CLOCK" in environment else ()


def _read_at_exec(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_EXEC)}


@cache
def _fork_server(preload: str, clock: tuple[tuple[str, str], ...]) -> socket.socket:
    control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = _start_fork_server(theirs, preload, ENVIRONMENT | dict(clock))
    atexit.register(server.wait)
    atexit.register(control.close)
    return control


def _start_fork_server(
    requests: socket.socket, preload: str, env: Mapping[str, str], enter: Sequence[str] = (), tree: Path = ROOT
) -> subprocess.Popen[bytes]:
    command = [*enter, sys.executable, "-m", "tests.support.fork_server", str(requests.fileno()), preload]
    return subprocess.Popen(command, cwd=tree, env=env, stdin=subprocess.DEVNULL, pass_fds=[requests.fileno()])


class Forked:
    """A running `python -c CODE ARGS`, with the part of `subprocess.Popen` that tests use."""

    def __init__(
        self,
        args: Sequence[str],
        preload: str,
        *,
        env: Mapping[str, str],
        cwd: Path | None,
        stdin: IO[str],
        stdout: IO[str] | None,
        stderr: IO[str],
        start_new_session: bool,
    ) -> None:
        self.args = args
        self._exit_code: int | None = None
        self._polling = threading.Lock()
        reader, writer = os.pipe() if stdout is None else (None, os.dup(stdout.fileno()))
        self.stdout = None if reader is None else os.fdopen(reader)
        self._status, status_writer = os.pipe()
        weakref.finalize(self, os.close, self._status)
        request = pickle.dumps((args[2], args[3:], dict(env), str(cwd or Path.cwd()), start_new_session))
        with _starting:
            socket.send_fds(
                _fork_server(preload, _clock(env)), [request], [stdin.fileno(), writer, stderr.fileno(), status_writer]
            )
        os.close(writer)
        os.close(status_writer)
        self.pid = self._read_number()

    @property
    def returncode(self) -> int | None:
        with self._polling:
            if self._exit_code is None and self._has_exited(0):
                self._exit_code = self._read_number()
            return self._exit_code

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if not self._has_exited(timeout):
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # the fork server has reaped it, and is about to report that
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _has_exited(self, timeout: float | None) -> bool:
        """The pipe stays readable once the fork server has closed it, so any number of threads can wait."""
        poller = select.poll()
        poller.register(self._status)
        return bool(poller.poll(None if timeout is None else timeout * 1000))

    def _read_number(self) -> int:
        return NUMBER.unpack(os.read(self._status, NUMBER.size))[0]
