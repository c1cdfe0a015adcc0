"""The table that `.ci/run` ends with, for a stand-in `./dev` whose stages use known amounts of CPU time."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

from tests.architecture.tree import ROOT

BUSY_DAEMON = """\
import os, time
reader, writer = os.pipe()
if os.fork():
    os.close(writer)
    os.read(reader, 1)  # until the child has exited, but without reaping it
else:
    while time.process_time() < 1:
        pass
"""


def run_ci(directory: Path, **verbs: str) -> tuple[int, dict[str, tuple[str, int]]]:
    """Run CI with this shell code for each verb of `./dev`. Return its exit code, and each row's result and CPU."""
    for name in (".ci/run", "tests/support/subreaper.py"):
        (directory / name).parent.mkdir(parents=True)
        shutil.copy(ROOT / name, directory / name)
    (directory / ".venv/bin").mkdir(parents=True)
    (directory / ".venv/bin/python").symlink_to(sys.executable)
    cases = "".join(f"{verb}) {code};;\n" for verb, code in verbs.items())
    (directory / "dev").write_text(f"#!/bin/sh\ncase $1 in\n{cases}esac\n")
    (directory / "dev").chmod(0o755)
    result = subprocess.run([directory / ".ci/run"], capture_output=True, text=True, check=False)
    _header, *rows = result.stdout.partition("== stages, in seconds ==\n")[2].splitlines()
    return result.returncode, {row[:16].strip(): (row[17:23].strip(), int(row.split()[-2])) for row in rows}


def test_a_daemons_cpu_time_counts_for_its_own_stage_only(tmp_path: Path) -> None:
    """The default tests last until `check` has finished beside them."""
    (tmp_path / "daemon.py").write_text(BUSY_DAEMON)
    code, rows = run_ci(
        tmp_path,
        setup="mkfifo checked",
        check=".venv/bin/python -I -S daemon.py; echo >checked",
        test='[ "$2" != --maxfail ] || cat checked',
    )
    assert min(rows.pop("all stages")[1], rows.pop("whole machine")[1]) >= 1
    others = ("setup", "environment", "collection", "docs", "default tests", "remaining tests")
    assert (code, rows) == (0, dict.fromkeys(others, ("ok", 0)) | {"check": ("ok", 1)})


def test_a_killed_background_stage_fails_the_run_and_is_reported(tmp_path: Path) -> None:
    code, rows = run_ci(tmp_path, docs="kill -9 $$")
    assert (code, rows["docs"][0], rows["default tests"][0], "remaining tests" in rows) == (1, "FAILED", "ok", False)
