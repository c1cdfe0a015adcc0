"""Starts, stops and reaps a job's process on behalf of the shim.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import ctypes
import errno
import os
import signal
import time
from contextlib import suppress
from typing import Any

from rmctl.agent.shim import cgroups
from rmctl.agent.shim.files import memory_file, replace_json
from rmctl.agent.shim.processes import boottime, find_job_processes, marker, signal_each, start_time

PR_SET_PDEATHSIG = 1
FAILED_TO_RUN = 127
SHIM_FAULT = 0
"""Reported instead of an errno if the failure is in the shim rather than in the job's program."""


class Child:
    """A job's main process.

    After it exits, `status` is its wait status and `ended` is the exit time as (wall-clock time, seconds since boot).
    """

    def __init__(self, directory: str, request: dict[str, Any]) -> None:
        self._directory = directory
        self._request = request
        self._mark = marker(request["instance"])
        self.pid = 0
        self.started = 0.0
        self.status: int | None = None
        self.ended = (0.0, 0.0)
        self.cause: str | None = None
        self.reason = ""
        self.kill_at: float | None = None
        self.output, self._output_end = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self.output, False)

    def start(self) -> tuple[int, str] | None:
        """Fork, write job.json, then let the child exec. Return None on success, or (errno, message) on failure."""
        gate, gate_end = os.pipe2(os.O_CLOEXEC)
        failure, failure_end = os.pipe2(os.O_CLOEXEC)
        self.pid = os.fork()
        if self.pid == 0:
            os.close(gate_end)
            self._run_child(gate, failure_end)
        os.close(gate)
        os.close(failure_end)
        os.close(self._output_end)
        self.started = boottime()
        record = {"pid": self.pid, "start_time": start_time(self.pid), "at": time.time(), "started": self.started}
        replace_json(os.path.join(self._directory, "job.json"), record)
        with suppress(BrokenPipeError):  # the child has already failed, and reports why
            os.write(gate_end, b"g")
        os.close(gate_end)
        with os.fdopen(failure, "rb") as pipe:
            report = pipe.read().decode(errors="replace")
        if not report:
            return None
        os.waitpid(self.pid, 0)
        number, _, text = report.partition(" ")
        return int(number), text

    def _run_child(self, gate: int, failure: int) -> None:
        """Execute the job in the forked child, or report the error. Never returns."""
        try:
            self._set_up()
            if os.read(gate, 1) == b"g":  # otherwise the shim died before recording the job
                os.write(failure, self._execute().encode())
        except Exception as error:  # noqa: BLE001 - reported to the agent
            os.write(failure, f"{SHIM_FAULT} {type(error).__name__}: {error}".encode(errors="replace"))
        finally:
            os._exit(FAILED_TO_RUN)

    def _set_up(self) -> None:
        os.setsid()
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        os.umask(self._request["umask"])
        if self._request["group"]:
            cgroups.enter(self._request["group"])
        if cpus := self._request.get("cpus"):  # an older agent may still be running while its package is upgraded
            os.sched_setaffinity(0, cpus)
        os.dup2(open_stdin(self._request), 0)
        os.dup2(self._output_end, 1)
        os.dup2(self._output_end, 2)

    def _execute(self) -> str:
        """Execute the job's program. Returns only on failure, with the errno and message."""
        command = self._request["command"]
        try:
            os.fchdir(self._request["cwd"])
            os.execvpe(command[0], command, self._request["env"])  # noqa: S606
        except OSError as error:
            return f"{error.errno} {error.strerror}"
        except ValueError as error:
            return f"{errno.EINVAL} {error}"

    def record_cause(self, cause: str, reason: str) -> None:
        """Record why the job is ending. `cause` is empty if an older agent supplied only a reason."""
        self.cause, self.reason = cause, reason
        with suppress(OSError):  # the job must stop regardless, and exit.json repeats the reason
            replace_json(os.path.join(self._directory, "cause.json"), {"cause": cause, "reason": reason})

    def stop(self, grace: float) -> None:
        """Send SIGTERM now and SIGKILL after `grace` seconds. A later call can shorten the grace period."""
        kill_at = boottime() + max(0.0, grace)
        if self.kill_at is not None:
            self.kill_at = min(self.kill_at, kill_at)
            return
        self.kill_at = kill_at
        if self.status is None:
            signal_group(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        signal_each([self.pid, *self.list_processes()], signal.SIGKILL)

    def reap(self) -> None:
        """Reap exited processes, including the job's orphaned descendants."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return
            if pid == 0:
                return
            if pid == self.pid:
                self.status = status
                self.ended = (time.time(), boottime())

    def list_processes(self) -> list[int]:
        """Return all of the job's running processes, including the main process if it has not exited."""
        return find_job_processes(self._mark, session=self.pid, root=os.getpid())


def open_stdin(request: dict[str, Any]) -> int:
    """Return a descriptor for the job's standard input: an in-memory file, or /dev/null if there is no input."""
    return memory_file(request["input"].encode()) if request["input"] else os.open("/dev/null", os.O_RDONLY)


def signal_group(group: int, number: int) -> None:
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        return
