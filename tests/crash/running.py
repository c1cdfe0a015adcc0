"""Runs the crash tests in a subprocess."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def run_crash_tests(*args: str) -> subprocess.CompletedProcess[str]:
    """Run `python -m tests.crash`, which forks and therefore needs a single-threaded process."""
    command = [sys.executable, "-m", "tests.crash", *args, "--agent-stride", "0", "--jobs", "1"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
