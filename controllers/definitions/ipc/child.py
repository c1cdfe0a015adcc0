"""Runs a Python module as a child process in its own process group, connected by a socket pair."""

from __future__ import annotations

import os
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

NO_REAP = os.WEXITED | os.WNOWAIT
"""An unreaped child keeps its pid reserved, so a signal to its group cannot reach an unrelated process."""


class ChildProcess:
    """The parent's handle on a child. The child module's `main` must start by calling `connect_to_parent`."""

    def __init__(
        self,
        module: str,
        arguments: Sequence[str],
        *,
        memory_bytes: int,
        environment: Mapping[str, str],
        read_output: Callable[[IO[bytes]], None],
        directory: Path | None = None,
        pass_fds: Sequence[int] = (),
    ) -> None:
        """`read_output` runs in its own thread, and must read and close the child's output. Raises OSError."""
        self.socket, child_end = socket.socketpair()
        with child_end:
            try:
                self._popen = subprocess.Popen(
                    [sys.executable, "-P", "-m", module, str(child_end.fileno()), str(memory_bytes), *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    pass_fds=(child_end.fileno(), *pass_fds),
                    cwd=directory,
                    env=environment,
                    start_new_session=True,
                )
            except OSError:
                self.socket.close()
                raise
        self.pid = self._popen.pid
        self._output_reader = _start_thread(f"child-{self.pid}-output", read_output, self._popen.stdout)

    @property
    def alive(self) -> bool:
        return self.exit_code is None and os.waitid(os.P_PID, self._popen.pid, NO_REAP | os.WNOHANG) is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, negative if killed by a signal. None until `kill` has reaped the child."""
        return self._popen.returncode

    def signal(self, number: signal.Signals) -> None:
        """Signal the process group, which may outlive the child."""
        if self.exit_code is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._popen.pid, number)

    def terminate(self, timeout_seconds: float) -> None:
        """Send SIGTERM and wait for the child to exit. Call `kill` afterwards."""

        def wait() -> None:
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, self._popen.pid, NO_REAP)

        self.signal(signal.SIGTERM)
        _start_thread(f"child-{self.pid}-exit", wait).join(timeout_seconds)  # some builds of Python lack pidfds

    def kill(self, timeout_seconds: float | None = None) -> None:
        """Kill the process group, reap the child and close the socket."""
        self.signal(signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):
            self._popen.wait(timeout_seconds)
        self.socket.close()


def connect_to_parent(argv: Sequence[str]) -> tuple[socket.socket, list[str]]:
    """In the child, apply the resource limits and return the socket and the remaining arguments."""
    descriptor, memory_bytes = map(int, argv[:2])
    os.set_inheritable(descriptor, False)
    if memory_bytes:
        resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    return socket.socket(fileno=descriptor), list(argv[2:])


def _start_thread(name: str, target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, name=name, daemon=True)
    thread.start()
    return thread
