"""Starts shell scripts under real shims, without an agent."""

from __future__ import annotations

import os
from pathlib import Path

import psutil

from rmctl.agent.files.directories import ExitFile, InstanceDirectory
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.launch import Launched, launch
from tests.support.waiting import until

SLEEP = "exec sleep 1000"


class Jobs:
    """Starts shell scripts as jobs, with `data` as their working directory."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.shims = ForkClient()

    def directory(self, name: str) -> InstanceDirectory:
        return InstanceDirectory(self.data / "instances" / f"{name}-{os.getpid()}")

    def start(self, name: str, script: str, **env: str) -> int:
        directory = self.directory(name)
        directory.create({})
        output = {"folder": str(self.data / "logs" / name), "keep": 2**20, "facts": {}, "secrets": list(env.values())}
        env |= {"PATH": os.defpath, "RM_INSTANCE": directory.path.name}
        cwd = os.open(self.data, os.O_RDONLY)
        try:
            result = launch(
                self.shims,
                directory,
                command=("sh", "-c", script),
                env=env,
                cwd=cwd,
                grace=1,
                fence=None,
                output=output,
            )
        finally:
            os.close(cwd)
        assert isinstance(result, Launched), result
        return result.pid

    def wait(self, name: str) -> ExitFile:
        self.directory(name).wait_for_shim()
        exit_record = self.directory(name).exit()
        assert exit_record is not None
        return exit_record

    def run(self, name: str, script: str) -> str:
        self.start(name, script)
        self.wait(name)
        return (self.directory(name).path / "log").read_text()

    @property
    def server(self) -> psutil.Process:
        return psutil.Process(self.shims.ensure_server().process.pid)

    def spare(self) -> psutil.Process:
        """Wait for the idle shim. No job may be running."""
        self.run("warm", "echo")
        shim = self.directory("warm").shim()
        assert shim is not None
        return until(lambda: [child for child in self.server.children() if child.pid != shim.pid])[0]
