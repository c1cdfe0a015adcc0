"""Stops all jobs after the agent has exited.

Used at machine shutdown, and by demos and tests.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rmctl.agent.jobs.directories import InstanceDirectory
from rmctl.agent.jobs.secret_memory import OWNERS_ROOT, SecretMemory, default_roots
from rmctl.agent.shim.processes import STOPPED, boottime, start_time
from rmctl.agent.start_request import from_document
from rmctl.process_tree import signal_each
from rmctl.resources.records.exits import NODE_SHUTDOWN

POLL_SECONDS = 0.02
SHUTDOWN_MARGIN_SECONDS = 15.0
"""Extra time to wait after the longest grace period, for shims whose container engine is not responding."""


def stop_all(data: Path, *, grace: float = 5.0) -> int:
    """Stop all jobs in a data directory within about `grace` seconds, and return how many were running."""
    running = _running(data)
    for directory in running:
        directory.request_stop("stopped", STOPPED, grace)
    _terminate(running, timeout=float("inf"))
    SecretMemory(data).sweep(())
    return len(running)


def shut_down(data: Path) -> list[str]:
    """Stop all jobs concurrently, each with its own grace period. Return the instances that did not exit in time."""
    running, longest = _running(data), 0.0
    for directory in running:
        request = directory.read_request()
        grace = 0.0 if request is None else from_document(request).stop_grace_seconds
        longest = max(longest, grace)
        if not directory.stop_requested:
            with suppress(OSError):  # without a stop request, the shim still treats SIGTERM as a shutdown
                directory.request_stop("nodeShutdown", NODE_SHUTDOWN, grace)
    remaining = [directory.path.name for directory in _terminate(running, timeout=longest + SHUTDOWN_MARGIN_SECONDS)]
    SecretMemory(data, (*default_roots(), OWNERS_ROOT)).sweep(remaining)
    return remaining


def _running(data: Path) -> list[InstanceDirectory]:
    root = data / "instances"
    return [
        directory
        for path in (root.iterdir() if root.is_dir() else ())
        if (directory := InstanceDirectory(path)).is_shim_running()
    ]


def _terminate(directories: Sequence[InstanceDirectory], *, timeout: float) -> Sequence[InstanceDirectory]:
    """Send SIGTERM to each shim once it has recorded its PID. Return those still running after the timeout."""
    deadline, signalled = boottime() + timeout, set()
    while (
        directories := [directory for directory in directories if directory.is_shim_running()]
    ) and boottime() < deadline:
        for directory in directories:
            shim = None if directory in signalled else directory.shim()
            if shim is not None and start_time(shim.pid) == shim.start_time:
                signal_each([shim.pid], signal.SIGTERM)
                signalled.add(directory)
        time.sleep(POLL_SECONDS)
    return directories
