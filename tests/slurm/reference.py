"""Records cases on Debian's Slurm.

Run as a program in its own namespaces, this module reads the cases and prints their transcripts, both as JSON.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.slurm import debian, transcripts

PATH = "/usr/bin:/usr/sbin"


def record(cases: Mapping[str, str], *, accounting: bool = True) -> dict[str, str]:
    """Without `accounting`, Slurm runs no database, and `sacct` does not work."""
    debian.unpack()
    unshare = ("unshare", "--net", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child")
    command, request = (*unshare, sys.executable, "-m", __name__), json.dumps([cases, accounting])
    root = Path(__file__).resolve().parents[2]
    return json.loads(subprocess.check_output(command, input=request, cwd=root, env={"PATH": PATH}, text=True))


def _run_as_ana(command: list[str]) -> str:
    home = f"{debian.HOMES}/ana"
    return subprocess.run(
        command,
        user="ana",
        group="ana",
        extra_groups=(),
        cwd=home,
        env={"PATH": PATH, "HOME": home, "USER": "ana"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        check=False,
    ).stdout.replace(debian.PARTITION, "default")


if __name__ == "__main__":
    scripts, with_accounting = json.load(sys.stdin)
    debian.start(accounting=with_accounting)
    json.dump(transcripts.record(_run_as_ana, scripts), sys.stdout)
