"""Runs inside a job's shim: counts the lines executed before it reports to the agent, and kills it at a given line.

Only the first shim to use a counter file is traced. Later shims run normally.
"""

from __future__ import annotations

import os
import signal
import struct
import sys
from mmap import mmap
from pathlib import Path
from types import FrameType
from typing import Any

AGENT = str(Path(__file__).resolve().parents[2] / "rmctl" / "agent")
SIZE = 16
"""The counter file holds the count and an in-use flag."""


class ShimLines:
    """Counts only in the shim itself, not in its child, which becomes the job."""

    def __init__(self, counter_map: mmap, kill_at: int) -> None:
        self._counter_map = counter_map
        self._kill_at = kill_at
        self._count = 0
        self._pid = os.getpid()

    def call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        if not code.co_filename.startswith(AGENT):
            return None
        if code.co_name == "run":  # by now the shim has reported to the agent
            sys.settrace(None)
            self._pid = 0
            return None
        return self._line

    def _line(self, _frame: FrameType, event: str, _argument: Any) -> Any:
        if event == "line" and os.getpid() == self._pid:
            self._count += 1
            struct.pack_into("q", self._counter_map, 0, self._count)
            if self._count == self._kill_at:
                os.kill(self._pid, signal.SIGKILL)
        return self._line


def arm(counter: str, kill_at: int) -> None:
    with Path(counter).open("r+b") as file:
        counter_map = mmap(file.fileno(), SIZE)
    (used,) = struct.unpack_from("q", counter_map, 8)
    if not used:
        struct.pack_into("q", counter_map, 8, 1)
        sys.settrace(ShimLines(counter_map, kill_at).call)


def startup_code(counter: str, kill_at: int) -> str:
    """Return code for an agent to run at startup to trace its shims. If `kill_at` is 0, it only counts lines."""
    traced = f"lambda directory: arm({counter!r}, {kill_at}) or main.main(directory)"
    serve = f"from tests.crash.shim_lines import arm; fork_server.serve({traced})"
    return (
        "from rmctl.agent.jobs import fork_client\n"
        f"fork_client.CODE = fork_client.CODE.replace('fork_server.serve(main.main)', {serve!r})\n"
    )
