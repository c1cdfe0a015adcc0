"""Runs the backup scenarios with the newest restic: `./dev night restic`.

It comes from Debian unstable, and is unpacked into `.proxies/restic`. Delete that directory to get a newer one.
Arguments replace the list of tests.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.proxy_versions import CACHE, ROOT, download, output_of

TESTS = ("tests/e2e/volumes", "tests/unit/cli/test_server_backups.py", "tests/unit/agent/test_retention.py")
TEST_NAME = re.compile(r"^def (test_\w+)", re.MULTILINE)


def main(arguments: list[str]) -> int:
    program = ensure_restic()
    print(output_of(program, "version"), end="", flush=True)
    command = [sys.executable, "-m", "pytest", "-q", "--all", *(arguments or ("-n", "2", *TESTS))]
    variables = {"PATH": f"{program.parent}:{os.environ['PATH']}"}
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=False).returncode


def list_tests() -> list[str]:
    paths = (ROOT / name for name in TESTS)
    files = sorted(file for path in paths for file in (path.glob("test_*.py") if path.is_dir() else [path]))
    return [f"{file.relative_to(ROOT)}::{name}" for file in files for name in TEST_NAME.findall(file.read_text())]


def ensure_restic() -> Path:
    """The agent mounts only the program into its helper containers, so it has to run with the machine's own libc."""
    directory = CACHE / "restic"
    program = directory / "usr/bin/restic"
    if not program.exists():
        packages = download("sid", ["restic"], directory / "apt")
        output_of(
            "dpkg-deb", "--extract", next(each for each in packages if each.name.startswith("restic_")), directory
        )
        shutil.rmtree(directory / "apt")
    return program


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
