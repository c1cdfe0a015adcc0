"""Counts the lines executed in the core, and kills the process at a given line."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Container
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
CORE = tuple(str(ROOT / "rmctl" / part) for part in ("store/", "controllers/", "migrations/", "api/agents/reports.py"))

HOST_DEPENDENT_FUNCTION = "file_system"
"""Not counted: this function reads the host's mounts, which change while other tests are running containers."""


class LineCounter:
    """Counts the lines executed by functions wrapped with `watch`.

    The process is killed just before line `kill_at` (1-based). `spans` lists the lines that follow a file write. A kill
    anywhere within a span leaves the same files, apart from file creation and truncation. `call_at` registers a
    callback for the given lines.
    """

    def __init__(self, kill_at: int | None = None) -> None:
        self.kill_at = kill_at
        self.count = 0
        self.distinct_lines: set[tuple[str, int]] = set()
        self.spans: list[int] = []
        self._core: dict[CodeType, bool] = {}
        self._writes = ""
        self._io_stats_fd = -1
        self._call_lines: Container[int] = ()
        self._callback: Callable[[int], None] = lambda _line: None

    def count_writes(self) -> None:
        """Record `spans`. Must be called in the process whose lines are counted."""
        self._io_stats_fd = os.open("/proc/self/io", os.O_RDONLY | os.O_CLOEXEC)

    def call_at(self, lines: Container[int], callback: Callable[[int], None]) -> None:
        self._call_lines, self._callback = lines, callback

    def watch(self, target: Callable[[], None]) -> Callable[[], None]:
        def run() -> None:
            sys.settrace(self._call)
            target()

        return run

    def _call(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        core = self._core.get(code)
        if core is None:
            core = self._core[code] = code.co_filename.startswith(CORE) and code.co_name != HOST_DEPENDENT_FUNCTION
        return self._line if core else None

    def _line(self, frame: FrameType, event: str, _argument: Any) -> Any:
        if event == "line":
            self.count += 1
            if self._io_stats_fd >= 0:
                self._record_line(frame)
            elif self.count == self.kill_at:
                os.kill(os.getpid(), signal.SIGKILL)
            elif self.count in self._call_lines:
                self._callback(self.count)
        return self._line

    def _record_line(self, frame: FrameType) -> None:
        self.distinct_lines.add((frame.f_code.co_filename, frame.f_lineno))
        writes = os.pread(self._io_stats_fd, 512, 0).decode().split("syscw:")[1].split()[0]
        if writes != self._writes:
            self._writes = writes
            self.spans.append(self.count)
