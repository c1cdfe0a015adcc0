"""The shim, the parent process of one job, which outlives the agent, stores the job's output and records its exit.

agent/jobs/launch.py starts it with the order as JSON on standard input. That is a file in memory, and stays open: the
next agent reads the job's environment and secrets from it. The shim uses only the standard library. The
descriptor `order["lock"]` is an flock that it holds while it runs, `order["cwd"]` the open working folder. Files:

    shim.json   this process: pid, start time, boot id           before the job is forked
    job.json    the job: pid, start time, when it was started    before the job runs its first instruction
    stop.json   read after SIGTERM: a request to stop the job, with its grace period, cause and reason
    reason.json cause and reason, if a container has ended for one that its exit code does not tell
    cause.json  why the job ends, unless it simply exits   before the job is signalled, and before exit.json
    exit.json   how the job ended, once no process of it is left
    log, log.1  links to the two newest files of its output: see output.py

The agent writes stop.json before it sends SIGTERM, so a SIGTERM without one means that the machine is shutting down.
The cause is not part of exit.json, since older agents reject unknown fields there.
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
from rmctl.agent.shim.child import Child, input_of
from rmctl.agent.shim.files import read_fence, read_json, replace_json, reserve
from rmctl.agent.shim.output import Writer
from rmctl.agent.shim.processes import FENCED, boot_id, boottime, signal_each, start_time, stopped_in_background
from rmctl.resources.records.exits import NODE_SHUTDOWN

STRAY_GRACE_SECONDS = 2.0
FENCE_GRACE_SECONDS = 10.0
SCAN_SECONDS = 0.05
PR_SET_CHILD_SUBREAPER = 36
CHUNK = 64 * 1024


def main(folder: str) -> int:
    try:
        order = json.loads(sys.stdin.buffer.read())
    except ValueError:
        return 1  # an older agent, which uses a pipe, died while it wrote the order
    for handle in (order["lock"], order["cwd"]):
        fcntl.fcntl(handle, fcntl.F_SETFD, fcntl.FD_CLOEXEC)
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    wake = _signals()
    me = os.getpid()
    replace_json(os.path.join(folder, "shim.json"), {"pid": me, "start_time": start_time(me), "boot_id": boot_id()})
    for name in ("exit.json", "stop.json", "cause.json"):
        reserve(os.path.join(folder, name))
    if order["fence"] is not None and boottime() >= read_fence(order["fence"]):
        _answer({"errno": errno.EHOSTUNREACH, "error": "cut off from the server"})
        return 1
    child = Child(folder, order)
    failure = child.start()
    if failure is not None:
        os.unlink(os.path.join(folder, "job.json"))
        cgroups.remove(order["group"])
        _answer({"errno": failure[0], "error": failure[1]})
        return 1
    _answer({"pid": child.pid})
    Watch(folder, order, child, wake).run()
    _explain_exit(child, order["group"], folder)
    if order["clear"]:
        _clear(order)
    replace_json(os.path.join(folder, "exit.json"), _exit_record(child))
    cgroups.remove(order["group"])
    return 0


def _signals() -> int:
    """A descriptor that becomes readable after SIGTERM and SIGCHLD."""
    wake, wake_end = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(wake_end, warn_on_full_buffer=False)
    for number in (signal.SIGTERM, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    return wake


def _answer(value: object) -> None:
    """Send one line to the agent, if it still runs, and close the pipe."""
    with suppress(OSError):
        os.write(1, json.dumps(value).encode() + b"\n")
    os.dup2(os.open("/dev/null", os.O_WRONLY | os.O_CLOEXEC), 1)


def _clear(order: dict[str, Any]) -> None:
    """Run the command that removes what the job may have left outside of its processes, and wait for it."""
    command, handle = order["clear"], input_of(order)
    pid = os.posix_spawnp(command[0], command, order["env"], file_actions=[(os.POSIX_SPAWN_DUP2, handle, 0)])
    os.waitpid(pid, 0)


def _explain_exit(child: Child, group: str, folder: str) -> None:
    """Record the cause of an exit that no stop has brought about, if the kernel or the container engine knows one."""
    if child.cause is not None:
        return
    killed = os.waitstatus_to_exitcode(child.status or 0) == -signal.SIGKILL
    if group and killed and (reason := cgroups.exceeded(group)):
        child.record_cause("outOfMemory", reason)
    elif (found := read_json(os.path.join(folder, "reason.json"))) is not None:
        child.record_cause(found.get("cause", ""), found["reason"])


def _exit_record(child: Child) -> dict[str, Any]:
    code = os.waitstatus_to_exitcode(child.status or 0)
    return {
        "code": code if code >= 0 else None,
        "signal": -code if code < 0 else None,
        "at": child.ended[0],
        "ran_seconds": child.ended[1] - child.started,
        "reason": child.reason,
    }


class Watch:
    """Waits for the job to exit, and stops it on request or when the fence has passed."""

    def __init__(self, folder: str, order: dict[str, Any], child: Child, wake: int) -> None:
        self._stop_file = os.path.join(folder, "stop.json")
        self._grace: float = order["grace"]
        self._fence: str | None = order["fence"]
        self._fence_at = read_fence(self._fence) if self._fence else None
        self._strays_at: float | None = None
        self._child = child
        self._log = Writer(folder, order["output"])
        self._wake = wake
        self._selector = selectors.DefaultSelector()
        self._selector.register(wake, selectors.EVENT_READ)
        self._selector.register(child.output, selectors.EVENT_READ)

    def run(self) -> None:
        """Run until no process of the job is left."""
        self._read_stop_request(running=True, terminated=False)
        while not self._has_ended():
            for key, _ in self._selector.select(self._next_timeout()):
                if key.fd == self._wake:
                    self._handle_signals()
                else:
                    self._drain(16)
            self._apply_deadlines()
        self._drain(4096)
        self._log.finish()

    def _has_ended(self) -> bool:
        if self._child.status is None:
            return False
        left = self._child.others()
        now = boottime()
        if self._strays_at is None:
            if left and self._child.status == 0 and not self._child.reason:
                self._child.reason = stopped_in_background(len(left))
            signal_each(left, signal.SIGTERM)
            limit = now + STRAY_GRACE_SECONDS
            self._strays_at = limit if self._child.kill_at is None else min(limit, self._child.kill_at)
        if now >= self._strays_at:
            signal_each(left, signal.SIGKILL)
        return not left

    def _next_timeout(self) -> float | None:
        """Seconds until the next deadline, or None if there is none."""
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
        """At shutdown the job gets its own SIGTERM, and may exit before the shim has read the one that it got."""
        running = self._child.status is None
        with suppress(BlockingIOError):
            while received := os.read(self._wake, 4096):
                self._read_stop_request(running=running, terminated=signal.SIGTERM in received)
                self._child.reap()

    def _read_stop_request(self, *, running: bool, terminated: bool) -> None:
        request = read_json(self._stop_file)
        if request is not None:
            self._stop(request.get("cause", ""), request["reason"], request["grace"], running=running)
        elif terminated:
            self._stop("nodeShutdown", NODE_SHUTDOWN, self._grace, running=running)

    def _stop(self, cause: str, reason: str, grace: float, *, running: bool) -> None:
        """The first cause stands. A job that was no longer `running` has ended for its own."""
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
