"""Runs user data with a real shell, in a directory that stands in for the instance's file system.

Programs that would modify the host are replaced by stubs that record their calls.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

RECORDED = ("apt-get", "install", "ip", "sleep", "systemctl", "useradd", "usermod")
REAL = "base64 cat chmod cp curl cut find grep ln mkdir mktemp mv rm sed seq sha256sum tail touch tr".split()
SYSTEM_PATHS = re.compile(r"/(etc/os-release|etc/rmctl|etc/systemd|opt/rmctl|run/docker|usr/bin|usr/local/bin)\b")


class Instance:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.env_file = root / "etc/rmctl/agent.env"
        self.environment = {"PATH": str(root / "bin"), "TMPDIR": str(root / "tmp")}
        for directory in ("bin", "tmp", "etc/rmctl", "etc/systemd/system", "run", "usr/bin", "usr/local/bin"):
            (root / directory).mkdir(parents=True)
        for name in REAL:
            (root / "bin" / name).symlink_to(next(filter(Path.exists, _candidates(name)), name))
        (root / "bin/python3").symlink_to(Path(sys.executable).resolve())
        for name in RECORDED:
            self.program(name)
        # The paths in compressed steps must be redirected too.
        self.program("gzip", f"""{shutil.which("gzip")} "$@" | sed -E 's#{SYSTEM_PATHS.pattern}#{root}&#g'""")
        (root / "etc/os-release").write_text("ID=debian\n")
        self.program("id", "exit 1")
        self.program("hostname", "echo 127.0.0.1 ::1")
        self.program("journalctl", "echo rmctl agent ready")

    def program(self, name: str, body: str = "") -> None:
        """Add or replace a program that records its call, and then runs `body`."""
        path = self.root / "bin" / name
        path.unlink(missing_ok=True)
        path.write_text(f'#!/bin/sh\necho {name} "$@" >>{self.root}/calls\n{body}\n')
        path.chmod(0o755)

    def calls(self, *programs: str) -> list[str]:
        lines = (self.root / "calls").read_text().splitlines() if (self.root / "calls").exists() else []
        return [line.replace(str(self.root), "") for line in lines if line.split()[0] in programs]

    def boot(self, user_data: str) -> tuple[int, list[str]]:
        """Run the user data, and return its exit status and console output."""
        script = self.root / "user-data"
        script.write_text(SYSTEM_PATHS.sub(lambda match: f"{self.root}{match[0]}", user_data), encoding="utf-8")
        script.chmod(0o700)
        result = subprocess.run(
            [script], env=self.environment, cwd=self.root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
        )
        return result.returncode, result.stdout.decode().splitlines()

    def agent(self) -> tuple[list[str], dict[str, str]]:
        """The flags and the environment that systemd would give the agent. Only unquoted values are supported."""
        assignments = re.findall(r"^(\w+)=(.*)$", self.env_file.read_text(encoding="utf-8"), re.MULTILINE)
        environment = {name: re.sub(r"\\(.)", r"\1", value) for name, value in assignments}
        return shlex.split(environment.pop("RMCTL_AGENT_FLAGS")), environment


def _candidates(name: str) -> list[Path]:
    return [Path(directory, name) for directory in os.get_exec_path()]
