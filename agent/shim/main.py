"""The shim: a job's parent process, which outlives the agent, stores the job's output and records its exit.

agent/jobs/launch.py starts it with a JSON request on standard input. Standard input is an in-memory file that stays
open, so a restarted agent can read the job's environment and secrets from it. The shim uses only the standard library.
It holds the flock `request["lock"]` for as long as it runs; `request["cwd"]` is the open working directory. Its files:

    shim.json   the shim's PID, start time and boot ID; written before the job is forked
    job.json    the job's PID and start times; written before the job executes its first instruction
    stop.json   a stop request with its grace period, cause and reason; read after SIGTERM
    reason.json the cause and reason of a container's exit, if the exit code does not convey them
    cause.json  why the job is ending, unless it exits on its own; written before the signal and before exit.json
    exit.json   how the job exited; written once all of its processes are gone
    log, log.1  links to the two most recent log files; see output.py

The agent writes stop.json before sending SIGTERM, so a SIGTERM without it means that the machine is shutting down.
The cause is not part of exit.json, because older agents reject unknown fields there.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import json
import os
import selectors
import signal
import sys
from contextlib import suppress
from typing import Any

from rmctl.agent.shim import cgroups
from rmctl.agent.shim.child import Child, open_stdin
from rmctl.agent.shim.files import read_fence, read_json, replace_json, reserve
from rmctl.agent.shim.output import Writer
from rmctl.agent.shim.processes import FENCED, boot_id, boottime, signal_each, start_time, stopped_in_background
from rmctl.resources.records.exits import NODE_SHUTDOWN

STRAY_GRACE_SECONDS = 2.0
FENCE_GRACE_SECONDS = 10.0
SCAN_SECONDS = 0.05
PR_SET_CHILD_SUBREAPER = 36
CHUNK = 64 * 1024


def main(directory: str) -> int:
    try:
        request = json.loads(sys.stdin.buffer.read())
    except ValueError:
        return 1  # an older agent, which uses a pipe, died while writing the request
    for handle in (request["lock"], request["cwd"]):
        fcntl.fcntl(handle, fcntl.F_SETFD, fcntl.FD_CLOEXEC)
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    wakeup_fd = _install_signal_handlers()
    pid = os.getpid()
    replace_json(
        os.path.join(directory, "shim.json"), {"pid": pid, "start_time": start_time(pid), "boot_id": boot_id()}
    )
    for name in ("exit.json", "stop.json", "cause.json"):
        reserve(os.path.join(directory, name))
    if request["fence"] is not None and boottime() >= read_fence(request["fence"]):
        _respond({"errno": errno.EHOSTUNREACH, "error": "cut off from the server"})
        return 1
    child = Child(directory, request)
    failure = child.start()
    if failure is not None:
        os.unlink(os.path.join(directory, "job.json"))
        cgroups.remove(request["group"])
        _respond({"errno": failure[0], "error": failure[1]})
        return 1
    _respond({"pid": child.pid})
    JobMonitor(directory, request, child, wakeup_fd).run()
    _explain_exit(child, request["group"], directory)
    if request["clear"]:
        _run_cleanup(request)
    replace_json(os.path.join(directory, "exit.json"), _exit_record(child))
    cgroups.remove(request["group"])
    return 0


def _install_signal_handlers() -> int:
    """Install the signal handlers, and return a descriptor that becomes readable on SIGTERM or SIGCHLD."""
    wakeup_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    for number in (signal.SIGTERM, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    return wakeup_fd


def _respond(value: object) -> None:
    """Send one line to the agent, if it is still running, and close the pipe."""
    with suppress(OSError):
        os.write(1, json.dumps(value).encode() + b"\n")
    os.dup2(os.open("/dev/null", os.O_WRONLY | os.O_CLOEXEC), 1)


def _run_cleanup(request: dict[str, Any]) -> None:
    """Run the cleanup command, which removes anything that outlives the job's processes, and wait for it."""
    command, handle = request["clear"], open_stdin(request)
    pid = os.posix_spawnp(command[0], command, request["env"], file_actions=[(os.POSIX_SPAWN_DUP2, handle, 0)])
    os.waitpid(pid, 0)


def _explain_exit(child: Child, group: str, directory: str) -> None:
    """Record the cause of an unrequested exit, if the kernel or the container engine reports one."""
    if child.cause is not None:
        return
    killed = os.waitstatus_to_exitcode(child.status or 0) == -signal.SIGKILL
    if group and killed and (reason := cgroups.oom_reason(group)):
        child.record_cause("outOfMemory", reason)
    elif (record := read_json(os.path.join(directory, "reason.json"))) is not None:
        child.record_cause(record.get("cause", ""), record["reason"])


def _exit_record(child: Child) -> dict[str, Any]:
    code = os.waitstatus_to_exitcode(child.status or 0)
    return {
        "code": code if code >= 0 else None,
        "signal": -code if code < 0 else None,
        "at": child.ended[0],
        "ran_seconds": child.ended[1] - child.started,
        "reason": child.reason,
    }


class JobMonitor:
    """Waits for the job to exit, and stops it on request or when the fence expires."""

    def __init__(self, directory: str, request: dict[str, Any], child: Child, wakeup_fd: int) -> None:
        self._stop_file = os.path.join(directory, "stop.json")
        self._grace: float = request["grace"]
        self._fence: str | None = request["fence"]
        self._fence_at = read_fence(self._fence) if self._fence else None
        self._strays_at: float | None = None
        self._child = child
        self._log = Writer(directory, request["output"])
        self._wakeup_fd = wakeup_fd
        self._selector = selectors.DefaultSelector()
        self._selector.register(wakeup_fd, selectors.EVENT_READ)
        self._selector.register(child.output, selectors.EVENT_READ)

    def run(self) -> None:
        """Run until all of the job's processes have exited."""
        self._read_stop_request(running=True, terminated=False)
        while not self._has_ended():
            for key, _ in self._selector.select(self._next_timeout()):
                if key.fd == self._wakeup_fd:
                    self._handle_signals()
                else:
                    self._drain(16)
            self._apply_deadlines()
        self._drain(4096)
        self._log.finish()

    def _has_ended(self) -> bool:
        if self._child.status is None:
            return False
        remaining = self._child.list_processes()
        now = boottime()
        if self._strays_at is None:
            if remaining and self._child.status == 0 and not self._child.reason:
                self._child.reason = stopped_in_background(len(remaining))
            signal_each(remaining, signal.SIGTERM)
            limit = now + STRAY_GRACE_SECONDS
            self._strays_at = limit if self._child.kill_at is None else min(limit, self._child.kill_at)
        if now >= self._strays_at:
            signal_each(remaining, signal.SIGKILL)
        return not remaining

    def _next_timeout(self) -> float | None:
        """Return the seconds until the next deadline, or None if there is none."""
        if self._child.status is not None:
            return SCAN_SECONDS
        due = [at for at in (self._child.kill_at, self._fence_at) if at is not None]
        return max(0.0, min(due) - boottime()) if due else None

    def _apply_deadlines(self) -> None:
        now = boottime()
        if self._fence is not None and self._fence_at is not None and now >= self._fence_at:
            self._fence_at = read_fence(self._fence)
            if now >= self._fence_at:
                self._fence_at = None
                grace = min(FENCE_GRACE_SECONDS, self._grace)
                self._stop("fenced", FENCED, grace, running=self._child.status is None)
        if self._child.status is None and self._child.kill_at is not None and now >= self._child.kill_at:
            self._child.kill()
            self._child.kill_at = now + SCAN_SECONDS

    def _handle_signals(self) -> None:
        """Handle pending signals, reading the stop request before reaping the job.

        At machine shutdown the job also receives SIGTERM directly, and may exit before the shim handles the signal.
        """
        running = self._child.status is None
        with suppress(BlockingIOError):
            while received := os.read(self._wakeup_fd, 4096):
                self._read_stop_request(running=running, terminated=signal.SIGTERM in received)
                self._child.reap()

    def _read_stop_request(self, *, running: bool, terminated: bool) -> None:
        stop_request = read_json(self._stop_file)
        if stop_request is not None:
            self._stop(stop_request.get("cause", ""), stop_request["reason"], stop_request["grace"], running=running)
        elif terminated:
            self._stop("nodeShutdown", NODE_SHUTDOWN, self._grace, running=running)

    def _stop(self, cause: str, reason: str, grace: float, *, running: bool) -> None:
        """Stop the job. The first cause wins, and none is recorded if the job had already exited on its own."""
        if running and self._child.cause is None:
            self._child.record_cause(cause, reason)
        self._child.stop(grace)

    def _drain(self, chunks: int) -> None:
        for _ in range(chunks):
            try:
                data = os.read(self._child.output, CHUNK)
            except BlockingIOError:
                return
            if not data:
                if self._child.output in self._selector.get_map():
                    self._selector.unregister(self._child.output)
                return
            self._log.write(data)
