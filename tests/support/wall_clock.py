"""A wall clock that a test can set for running processes.

Requires a C compiler.
"""

from __future__ import annotations

import struct
import subprocess
import time
from datetime import datetime
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")


class WallClock:
    """Processes started with `environment` use this clock. It keeps ticking, and monotonic clocks are unaffected."""

    def __init__(self, directory: Path) -> None:
        library = directory / "wall_clock.so"
        compiler = ["cc", "-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o", str(library), str(SOURCE)]
        subprocess.run(compiler, check=True)
        self._file = directory / "wall-clock"
        self._file.write_bytes(struct.pack("q", 0))
        self.environment = {"LD_PRELOAD": str(library), "WALL_CLOCK": str(self._file)}

    def set(self, now: str) -> None:
        """`now` is an RFC 3339 time."""
        offset = datetime.fromisoformat(now).timestamp() - time.time()
        with self._file.open("r+b") as file:
            file.write(struct.pack("q", int(offset * 1_000_000_000)))
