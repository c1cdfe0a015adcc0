"""Runs `rmctl demo` and normalizes the parts of its output that vary between runs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from tests.architecture.tree import ROOT
from tests.support.fleet import COMMAND

NORMALIZATIONS = (
    (r"\bpid \d+", "pid N"),
    (r"\b127\.0\.\d+\.(1[123])\b", r"127.0.0.\1"),
    (r"((?:forge|EC2) ready +http://127\.0\.0\.1:)\d+", r"\1PORT"),
    (r"\b(spot-|i-)[0-9a-f]{8,}", r"\1ID"),
)
AGE = re.compile(r"(?<=  )\d+[smh] *(?=  \S)")


class Demo(NamedTuple):
    """`banner` is the demo's output before it starts following events."""

    data: Path
    banner: str

    def shell(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a command line in the checkout, against this demo. `stdout` includes stderr."""
        environment = {
            **os.environ,
            "RM_DATA": str(self.data),
            "RMCTL_SERVER": f"unix:{self.data}/rmctl.sock",
            "RMCTL_CONFIG": str(self.data / "none.toml"),
            "PYTHONUNBUFFERED": "1",
        }
        script = f'rmctl() {{ "$0" -m rmctl "$@"; }}; {command}'
        return subprocess.run(
            ["sh", "-c", script, sys.executable],
            cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
        )  # fmt: skip


@contextmanager
def a_demo() -> Iterator[Demo]:
    """Yield once the demo has applied its examples, and stop it afterwards."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory:
        data = Path(directory) / "demo"
        command = [*COMMAND, "demo", "--data", str(data)]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                banner = "".join(takewhile(lambda line: not line.startswith("Following events"), process.stdout))
                assert "Web UI" in banner, f"the demo exited early:\n{banner}"
                yield Demo(data, banner)
            finally:
                process.terminate()
                process.communicate()


def run_once(*flags: str, command: Sequence[str] = COMMAND) -> tuple[int, str, str]:
    """Run `rmctl demo --once`, and return its exit code, normalized stdout and stderr."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory:
        data = f"{directory}/demo"
        argv = [*command, "demo", "--once", *flags, "--data", data]
        result = subprocess.run(argv, capture_output=True, text=True, check=False)
    return result.returncode, normalized(result.stdout.replace(data, "DIRECTORY")), result.stderr


def normalized(text: str) -> str:
    """Replace process ids, ages, instance ids, ephemeral ports and the demo's subnet."""
    for pattern, replacement in NORMALIZATIONS:
        text = re.sub(pattern, replacement, text)
    return AGE.sub(lambda age: "AGE".ljust(len(age[0])), text)
