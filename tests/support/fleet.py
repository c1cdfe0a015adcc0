"""Runs a server, agents and the rmctl CLI as real processes, for end-to-end tests."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, NamedTuple

from rmctl.agent.jobs.cleanup import stop_all
from tests.support.cli_runs import CliResult
from tests.support.forks import Forked, can_fork, start_rmctl

COMMAND = (sys.executable, "-m", "rmctl")
SLEEPER = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: NAME}
spec:
  pool: default
  jobs:
    - jobName: main
      command: [sleep, "1000"]
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
"""
Popen = subprocess.Popen[str] | Forked


class Process(NamedTuple):
    """`line` is the process's readiness message."""

    popen: Popen
    line: str


class Fleet:
    """Starts a server and agents that share one data directory. `a_fleet` stops them.

    `command` invokes rmctl. By default it runs this source tree, and forks its processes where possible.
    """

    def __init__(self, directory: Path, command: Sequence[str] = COMMAND) -> None:
        self.directory = directory
        self.command = command
        self.environment = {**os.environ, "RM_DATA": str(directory), "RMCTL_CONFIG": str(directory / "none.toml")}
        self.environment.pop("RMCTL_SERVER", None)
        self.nodes: list[str] = []
        self.agents: dict[str, Process] = {}
        self._processes: list[Popen] = []
        self.cwd: Path | None = None
        """The working directory for new processes. None inherits the test runner's."""

    def rmctl(self, *args: str, stdin: str = "") -> CliResult:
        with tempfile.TemporaryFile("w+") as input_file, tempfile.TemporaryFile("w+") as errors:
            input_file.write(stdin)
            input_file.seek(0)
            popen = self._spawn(args, input_file, errors)
            try:
                with popen.stdout:
                    out = popen.stdout.read()
                code = popen.wait()
            finally:
                popen.kill()  # if the test has timed out
            errors.seek(0)
            return CliResult(code, out, errors.read())

    def await_creation(self, job: str) -> None:
        """A job exists only once its bundle has been reconciled, which may be after `apply` has returned."""
        result = self.rmctl("wait", job, "--for=create")
        assert result.code == 0, result.err

    def _spawn(self, args: Sequence[str], stdin: IO[str], stderr: IO[str]) -> Popen:
        options = {"env": self.environment, "cwd": self.cwd, "stdin": stdin, "stderr": stderr}
        if self.command is COMMAND and can_fork(self.environment):
            return start_rmctl(*args, **options)
        return subprocess.Popen([*self.command, *args], stdout=subprocess.PIPE, text=True, **options)

    def server(self, *flags: str) -> Process:
        """Start the server. With RMCTL_POSTGRES=1, it uses PostgreSQL unless `flags` choose a store."""
        if not any(flag.startswith("--store") for flag in flags):
            flags = (*flags, *self.store_flags())
        return self._start("server", *flags)

    def store_flags(self) -> tuple[str, ...]:
        """Return the options with which `restore` fills the store that `server` will open."""
        if os.environ.get("RMCTL_POSTGRES") != "1":
            return ()
        from tests.support import postgres

        return "--store", postgres.url_of(self.directory)

    def agent(self, name: str, *flags: str) -> Process:
        """Start a new agent, which joins with its own token."""
        token = self.rmctl("node", "token", name)
        assert token.code == 0, token.err
        return self.joined(name, token.out.strip(), *flags)

    def joined(self, name: str, token: str, *flags: str) -> Process:
        """Start a new agent with the given join token."""
        self.nodes.append(name)
        self.agents[name] = self._start("agent", "--node", name, "--token", token, *flags)
        return self.agents[name]

    def restart_agent(self, name: str, *flags: str) -> Process:
        """Restart a previously joined agent with its stored credential."""
        return self._start("agent", "--node", name, *flags)

    def background(self, *args: str) -> Popen:
        """Start a client, and wait for the first line of its output."""
        return self._start(*args).popen

    @contextmanager
    def opened(self, *args: str) -> Iterator[str]:
        """Run the `rmctl open` proxy, and yield its URL."""
        proxy = self._start("open", "--print", *args)
        try:
            yield proxy.line.strip()
        finally:
            proxy.popen.terminate()

    def _start(self, *args: str) -> Process:
        """Start a process, and wait until it prints that it is ready."""
        with (self.directory / f"{args[0]}.log").open("a") as log, Path(os.devnull).open() as devnull:
            popen = self._spawn(args, devnull, log)
        self._processes.append(popen)
        assert popen.stdout is not None
        return Process(popen, popen.stdout.readline())

    def stop_processes(self) -> None:
        """Stop the server, the agents and the clients. Jobs keep running."""
        for popen in reversed(self._processes):
            popen.terminate()
            popen.wait()
            if popen.stdout is not None:
                popen.stdout.close()
        self._processes.clear()

    def end(self) -> None:
        self.stop_processes()
        for name in self.nodes:
            stop_all(self.directory / "agents" / name, grace=0)


@contextmanager
def a_fleet(command: Sequence[str] = COMMAND) -> Iterator[Fleet]:
    """The directory has a short path, because socket paths are limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory:
        fleet = Fleet(Path(directory), command)
        try:
            yield fleet
        finally:
            fleet.end()
