"""Runs inside an agent: counts the lines executed for one StartJob, and kills the process at a given line."""

from __future__ import annotations

import os
import signal
import struct
import sys
import threading
from mmap import mmap
from pathlib import Path
from types import FrameType
from typing import Any

AGENT = str(Path(__file__).resolve().parents[2] / "rmctl" / "agent")
COMMANDS = f"{AGENT}/server/commands.py"


class StartLines:
    """Counts lines in all threads, from the start of a command until its result is ready to be sent."""

    def __init__(self, counter: Path, kill_at: int) -> None:
        counter.write_bytes(bytes(8))
        with counter.open("r+b") as file:
            self._counter = mmap(file.fileno(), 8)
        self._kill_at = kill_at
        self._count = 0
        self._counting = False
        self._lock = threading.Lock()

    def arm(self) -> None:
        threading.settrace(self._call)
        sys.settrace(self._call)

    def _call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        if not code.co_filename.startswith(AGENT):
            return None
        if code.co_filename == COMMANDS and code.co_name in ("_execute_once", "_result"):
            self._counting = code.co_name == "_execute_once"
        return self._line

    def _line(self, _frame: FrameType, event: str, _argument: Any) -> Any:
        if event == "line" and self._counting:
            with self._lock:
                self._count += 1
                struct.pack_into("q", self._counter, 0, self._count)
                if self._count == self._kill_at:
                    os.kill(os.getpid(), signal.SIGKILL)
        return self._line


def read_count(counter: Path) -> int:
    (count,) = struct.unpack("q", counter.read_bytes())
    return int(count)


def startup_code(counter: Path, kill_at: int) -> str:
    """Return code for an agent to run at startup. If `kill_at` is 0, it only counts lines."""
    return (
        "from pathlib import Path\nfrom tests.crash.agent_lines import StartLines\n"
        f"StartLines(Path({str(counter)!r}), {kill_at}).arm()\n"
    )
