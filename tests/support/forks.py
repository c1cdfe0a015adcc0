"""Starts Python processes from a fork server that has already imported rmctl.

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
import tempfile
import threading
from collections.abc import Mapping, Sequence
from functools import cache
from multiprocessing import connection, forkserver, reduction
from pathlib import Path
from typing import IO, Any

RMCTL = "import sys; from rmctl.cli.main import main; sys.argv[0] = 'rmctl'; sys.exit(main())"
READ_AT_EXEC = ("LD_", "PYTHON", "LANG", "LC_", "TZ", "GRPC_")
"""Prefixes of the variables that the loader, the interpreter or a native library reads only once."""

_context = multiprocessing.get_context("forkserver")
_polling = threading.Lock()
"""An exit status can be read only once: a second thread would get 255. Starting a process polls all others."""


def start_python(
    code: str,
    *args: object,
    env: Mapping[str, str] = os.environ,
    cwd: Path | None = None,
    stdin: IO[str] | None = None,
    stdout: IO[str] | None = None,
    stderr: IO[str],
    start_new_session: bool = False,
) -> Forked | subprocess.Popen[str]:
    """Start `python -c CODE ARGS`, by forking if possible. By default, stdin is empty and stdout is a text pipe."""
    argv = [sys.executable, "-c", code, *map(str, args)]
    with Path(os.devnull).open() as null:
        options = {"env": env, "cwd": cwd, "stdin": stdin or null, "stderr": stderr}
        if can_fork(env):
            return Forked(argv, stdout=stdout, start_new_session=start_new_session, **options)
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


def can_fork(environment: Mapping[str, str]) -> bool:
    """Whether a forked process would behave the same as a process executed with this environment.

    Only tests fork: soak tests and benchmarks must measure processes as users start them.
    """
    is_allowed = "PYTEST_VERSION" in os.environ and os.environ.get("RMCTL_EXEC") != "1"
    return is_allowed and _read_at_exec(environment) == _fork_server()


@cache
def _fork_server() -> dict[str, str]:
    _context.set_forkserver_preload(["tests.support.preload"])
    forkserver.ensure_running()
    return _read_at_exec(os.environ)


def _read_at_exec(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(READ_AT_EXEC)}


class Forked:
    """A running `python -c CODE ARGS`, with the part of `subprocess.Popen` that tests use."""

    def __init__(
        self,
        args: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: Path | None,
        stdin: IO[str],
        stdout: IO[str] | None,
        stderr: IO[str],
        start_new_session: bool,
    ) -> None:
        reader, writer = os.pipe() if stdout is None else (None, os.dup(stdout.fileno()))
        streams = [_Descriptor(fd) for fd in (stdin.fileno(), writer, stderr.fileno())]
        self.args = args
        arguments = (args[2], args[3:], dict(env), cwd or Path.cwd(), streams, start_new_session)
        self._process = _context.Process(target=_run, args=arguments)
        with _polling:
            self._process.start()
        os.close(writer)
        self.pid: int = self._process.pid
        self.stdout = None if reader is None else os.fdopen(reader)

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


def _run(
    code: str, args: Sequence[str], environment: dict[str, str], cwd: Path, streams: list[int], new_session: bool
) -> None:
    if new_session:
        os.setsid()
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
    sys.argv = ["-c", *args]
    try:
        exec(code, {"__name__": "__main__"})  # noqa: S102 - the test's own program
    finally:  # multiprocessing exits with os._exit
        threading._shutdown()
        atexit._run_exitfuncs()


def _text_stream(descriptor: int, mode: str, **options) -> io.TextIOWrapper:
    return open(descriptor, mode, closefd=False, **options)
