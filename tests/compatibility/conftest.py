"""Runs these programs as a user would: with the installed command, in a separate working directory."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

BIN = Path(sys.executable).parent


class Workplace:
    """A copy of one program's directory, next to an empty data directory."""

    def __init__(self, root: Path, program: Path) -> None:
        self.directory = root / "work"
        self.data = root / "data"
        shutil.copytree(program, self.directory)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RM_", "RMCTL_"))}
        self.environment = {
            **inherited,
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(root),
            "XDG_CONFIG_HOME": str(root / "config"),
            "RM_DATA": str(self.data),
        }
        self._log = root / "log"
        self._processes: list[subprocess.Popen[str]] = []

    def run(self, *command: str, expect: int = 0) -> str:
        """Run a command to completion and return its output. Fails unless it exits with `expect`."""
        result = subprocess.run(
            command, cwd=self.directory, env=self.environment, capture_output=True, text=True, check=False
        )
        assert result.returncode == expect, (
            f"{' '.join(command)} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
        )
        return result.stdout

    def start(self, *command: str, **environment: str) -> str:
        """Start a server or an agent, and return its ready line once it is printed."""
        with self._log.open("a") as log:
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env={**self.environment, **environment},
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._processes.append(process)
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, f"{' '.join(command)} did not start:\n{self._log.read_text()}"
        return line

    def join(self, node: str, *token_flags: str, address: str = "127.0.0.1") -> None:
        """Start an agent with its own join token."""
        token = self.run("rmctl", "node", "token", node, *token_flags).strip()
        self.start("rmctl", "agent", "--node", node, "--capacity", "4", "--address", address, RM_JOIN_TOKEN=token)

    def stop(self) -> None:
        """Stop every process. Remaining bundles are deleted first, because jobs outlive their agent."""
        for bundle in self._bundles():
            self.run("rmctl", "delete", bundle)
        for process in reversed(self._processes):
            process.terminate()
            process.communicate()

    def _bundles(self) -> list[str]:
        if not (self.data / "rmctl.sock").exists():
            return []
        return self.run("rmctl", "get", "bundles", "-o", "name").split()


@pytest.fixture
def workplace(request: pytest.FixtureRequest) -> Iterator[Workplace]:
    """A copy of the test module's directory. Its processes are stopped on teardown."""
    with tempfile.TemporaryDirectory(prefix="rm") as root:  # Unix socket paths are limited to 107 bytes
        workspace = Workplace(Path(root), request.path.parent)
        try:
            yield workspace
        finally:
            workspace.stop()
