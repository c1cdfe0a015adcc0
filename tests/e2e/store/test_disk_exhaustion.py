"""On a full disk, the server rejects writes, serves reads and recovers, and jobs never block on their logs."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.architecture.tree import ROOT

pytestmark = pytest.mark.needs("user-namespaces")
UNSHARE = ["unshare", "--map-root-user", "--mount"]


def may_mount() -> bool:
    """Return whether mounting works in a new namespace, which some containers forbid."""
    probe = [*UNSHARE, "mount", "-t", "tmpfs", "tmpfs", "/mnt"]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


@pytest.mark.req("B113")
def test_a_server_on_a_full_disk_rejects_writes_serves_reads_and_recovers() -> None:
    if not may_mount():
        print("cannot mount a file system here: tests/unit/store/test_full_disk.py limits pages instead")
        return
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory:
        command = [*UNSHARE, sys.executable, "-m", "tests.support.full_disk", directory]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    full = (
        "rmctl: error: (InsufficientStorage) the server's disk is full: nothing can be written until space is freed\n"
    )
    file = Path(directory) / "data" / "state.db"
    assert json.loads(result.stdout) == {
        "before": 0,
        "while it is full": [5, full],
        "reads go on": [0, "bundle/before\n"],
        "the reserve is left": False,
        "get jobs": [0, "err"],
        "get resources --problems": [0, "out", "err"],
        "doctor": [5, "out"],
        "server status": [0, "out", "err"],
        "wait bundle/before": [5, "err"],
        "after": 0,
        "it ends": [0, 0],
        "it does not start": [5, f"rmctl: error: {file}: disk full: nothing can be written until space is freed"],
        "again": 0,
    }


def test_a_job_keeps_running_while_its_log_disk_is_full(tmp_path: Path) -> None:
    if not may_mount():
        print("cannot mount a file system here: tests/unit/agent/test_output.py fails writes instead")
        return
    command = [*UNSHARE, sys.executable, "-m", "tests.support.full_log_disk", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {
        "code": 0,
        "gaps": 1,
        "secrets": 0,
        "first": "before 0 ***",
        "last": "after 19999",
        "lines before": 20_000,
        "lines after": 20_000,
    }
