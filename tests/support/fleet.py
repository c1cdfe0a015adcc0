"""A server process, agent processes and the rmctl command, for tests from end to end."""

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
from tests.support.cli_runs import Ran
from tests.support.forks import Forked, can_fork
from tests.support.sampling import WHOLE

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
    """`line` is the line that the process printed once it was ready."""

    popen: Popen
    line: str


class Fleet:
    """Starts a server and agents with all their data in one folder. `a_fleet` stops them.

    `command` calls rmctl; by default the one of this source tree, whose processes are forked where possible.
    """

    def __init__(self, folder: Path, command: Sequence[str] = COMMAND) -> None:
        self.folder = folder
        self._command = command
        self.environment = {**os.environ, "RM_DATA": str(folder), "RMCTL_CONFIG": str(folder / "none.toml")}
        self.environment.pop("RMCTL_SERVER", None)
        self.nodes: list[str] = []
        self.agents: dict[str, Process] = {}
        self._processes: list[Popen] = []
        self.cwd: Path | None = None
        """The working directory of the processes; None for that of the tests."""

    def rmctl(self, *words: str, stdin: str = "") -> Ran:
        with tempfile.TemporaryFile("w+") as given, tempfile.TemporaryFile("w+") as errors:
            given.write(stdin)
            given.seek(0)
            popen = self._spawn(words, given, errors)
            try:
                with popen.stdout:
                    out = popen.stdout.read()
                code = popen.wait()
            finally:
                popen.kill()  # if the test has timed out
            errors.seek(0)
            return Ran(code, out, errors.read())

    def _spawn(self, words: Sequence[str], stdin: IO[str], stderr: IO[str]) -> Popen:
        """Soaks and benchmarks measure processes as users start them, so only pytest forks."""
        options = {"env": self.environment, "cwd": self.cwd, "stdin": stdin, "stderr": stderr}
        if self._command is COMMAND and "PYTEST_VERSION" in os.environ and not WHOLE and can_fork(self.environment):
            return Forked(words, **options)
        return subprocess.Popen([*self._command, *words], stdout=subprocess.PIPE, text=True, **options)

    def server(self, *flags: str) -> Process:
        return self._started("server", *flags)

    def agent(self, name: str, *flags: str) -> Process:
        """Start a new agent, which joins with its own token."""
        token = self.rmctl("node", "token", name)
        assert token.code == 0, token.err
        return self.joined(name, token.out.strip(), *flags)

    def joined(self, name: str, token: str, *flags: str) -> Process:
        """Start a new agent with a token that the caller has."""
        self.nodes.append(name)
        self.agents[name] = self._started("agent", "--node", name, "--token", token, *flags)
        return self.agents[name]

    def again(self, name: str, *flags: str) -> Process:
        """Start an agent that has joined before, with its stored credential."""
        return self._started("agent", "--node", name, *flags)

    def background(self, *words: str) -> Popen:
        """Start a client, and wait for the first line of its output."""
        return self._started(*words).popen

    @contextmanager
    def opened(self, *words: str) -> Iterator[str]:
        """The address that `rmctl open` prints, while its proxy runs."""
        proxy = self._started("open", "--print", *words)
        try:
            yield proxy.line.strip()
        finally:
            proxy.popen.terminate()

    def _started(self, *words: str) -> Process:
        """Start a process, and wait until it prints that it is ready."""
        with (self.folder / f"{words[0]}.log").open("a") as log, Path(os.devnull).open() as nothing:
            popen = self._spawn(words, nothing, log)
        self._processes.append(popen)
        assert popen.stdout is not None
        return Process(popen, popen.stdout.readline())

    def end(self) -> None:
        for popen in reversed(self._processes):
            popen.terminate()
            popen.wait()
            if popen.stdout is not None:
                popen.stdout.close()
        for name in self.nodes:
            stop_all(self.folder / "agents" / name, grace=0)


@contextmanager
def a_fleet(command: Sequence[str] = COMMAND) -> Iterator[Fleet]:
    """The folder has a short path, since the path of a socket is limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as folder:
        fleet = Fleet(Path(folder), command)
        try:
            yield fleet
        finally:
            fleet.end()
