"""Runs other libraries for comparison, each in a subprocess that uses a separate virtual environment.

`RMCTL_PEERS` is the path of a Python that has them installed: `pip install huey dbos procrastinate psycopg[binary]`.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SIDES = Path(__file__).with_name("peer_sides.py")


class PeerLibrary:
    """A subprocess that runs another library. `work` blocks until it finishes, and returns the operation count."""

    def __init__(self, process: subprocess.Popen[str], version: str) -> None:
        self._process = process
        self.version = version

    def work(self, *amounts: int) -> int:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(" ".join(map(str, amounts)) + "\n")
        self._process.stdin.flush()
        return int(self._process.stdout.readline())


@contextmanager
def peer(name: str, directory: Path) -> Iterator[PeerLibrary | str]:
    """Start a peer with its files in the given directory. Yields the reason instead if it cannot be started."""
    python = os.environ.get("RMCTL_PEERS")
    if not python:
        yield "RMCTL_PEERS is not set"
        return
    argv = [python, "-I", str(SIDES), name, str(directory)]
    process = subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        version = process.stdout.readline().strip()
        yield PeerLibrary(process, version) if version else f"failed to start under {python}"
    finally:
        process.stdin.close()
        process.wait()
        process.stdout.close()
