"""A wall clock that a test can set for running processes.

Requires a C compiler.
"""

from __future__ import annotations

import atexit
import shutil
import struct
import subprocess
import tempfile
import time
from datetime import datetime
from functools import cache
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")


class WallClock:
    """Processes started with `environment` use this clock. It keeps ticking, and monotonic clocks are unaffected."""

    def __init__(self) -> None:
        directory = _directory()
        self._file = directory / "wall-clock"
        self._set_offset(0)
        self.environment = {"LD_PRELOAD": str(directory / "wall_clock.so"), "WALL_CLOCK": str(self._file)}

    def set(self, now: str) -> None:
        """`now` is an RFC 3339 time."""
        self._set_offset(datetime.fromisoformat(now).timestamp() - time.time())

    def _set_offset(self, seconds: float) -> None:
        with self._file.open("r+b") as file:
            file.write(struct.pack("q", int(seconds * 1_000_000_000)))


@cache
def _directory() -> Path:
    """A test process has one clock at a time, so its tests can share a fork server that has loaded the library."""
    directory = Path(tempfile.mkdtemp(prefix="rmctl-clock-"))
    atexit.register(shutil.rmtree, directory)
    compiler = [
        "cc",
        "-shared",
        "-fPIC",
        "-O1",
        "-Wall",
        "-Werror",
        "-o",
        str(directory / "wall_clock.so"),
        str(SOURCE),
    ]
    subprocess.run(compiler, check=True)
    (directory / "wall-clock").touch()
    return directory
