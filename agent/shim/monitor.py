"""The shim's event loop: stores a running job's output, and stops the job when necessary.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import os
import select
from contextlib import suppress
from typing import Any

from rmctl.agent.shim.child import Child
from rmctl.agent.shim.files import read_fence, read_json
from rmctl.agent.shim.native import signal
from rmctl.agent.shim.output import Writer
from rmctl.agent.shim.processes import FENCED, boottime, signal_each, stat, stopped_in_background
from rmctl.resources.records.exits import NODE_SHUTDOWN

STRAY_GRACE_SECONDS = 2.0
FENCE_GRACE_SECONDS = 10.0
SCAN_SECONDS = 0.05
MAX_WAIT_SECONDS = 86400.0
"""`poll` rejects timeouts above 24 days."""
CHUNK = 64 * 1024


class JobMonitor:
    """Waits for the job to exit, and stops it on request or when the fence expires."""

    def __init__(self, directory: str, request: dict[str, Any], child: Child, log: Writer, wakeup_fd: int) -> None:
        self._stop_file = os.path.join(directory, "stop.json")
        self._grace: float = request["grace"]
        self._fence: str | None = request["fence"]
        self._fence_at = read_fence(self._fence) if self._fence else None
        self._strays_at: float | None = None
        self._child = child
        self._log = log
        self._wakeup_fd = wakeup_fd
        self._poller = select.poll()
        self._poller.register(wakeup_fd, select.POLLIN)
        self._poller.register(child.output, select.POLLIN)

    def run(self) -> None:
        """Run until all of the job's processes have exited."""
        self._read_stop_request(running=True, terminated=False)
        while not self._has_ended():
            timeout = self._next_timeout()
            for handle, _ in self._poller.poll(None if timeout is None else min(timeout, MAX_WAIT_SECONDS) * 1000):
                if handle == self._wakeup_fd:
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
            running = [pid for pid in remaining if (process := stat(pid)) and process.state not in "ZX"]
            if running and self._child.status == 0 and not self._child.reason:
                self._child.reason = stopped_in_background(len(running))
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
                with suppress(KeyError):
                    self._poller.unregister(self._child.output)
                return
            self._log.write(data)
