"""The demo's processes: the server, which is restarted if it exits, the agents, and a fake GitHub API."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import rmctl
from rmctl.cli.errors import CliError

SETTINGS = "server.toml"
DEFINITION_SETTINGS = """\
[definitions]
loadSeconds = 60
projects = {{default = {project}}}
"""
STOP_TIMEOUT_SECONDS = 15.0


class NodePlan(NamedTuple):
    """A demo node. `capacity` is in vCPUs."""

    name: str
    zone: str
    host: int
    """The last octet of the node's loopback address."""
    capacity: int = 4
    capabilities: tuple[str, ...] = ()
    devices: Path | None = None
    """A file listing the devices that the node reports."""

    def address(self, subnet: int) -> str:
        return f"127.0.{subnet}.{self.host}"


EXAMPLES = Path(rmctl.__file__).with_name("examples").resolve()
POOL = "default"
NODES = (
    NodePlan("node-a", "zone-a", 11, devices=Path(__file__).with_name("gpu-devices.json")),
    NodePlan("node-b", "zone-b", 12),
    NodePlan("node-c", "zone-c", 13, capabilities=("nvenc",)),
)


class Processes:
    """Starts the demo's processes and stops them by PID. `report` receives a status line when a process is ready."""

    def __init__(self, directory: Path, listen: str, report: Callable[[str], None]) -> None:
        self.directory = directory
        self._listen = listen
        self._report = report
        self._server: subprocess.Popen[str] | None = None
        self.forge_url = ""
        self._started: list[subprocess.Popen[str]] = []
        self._agents: dict[str, subprocess.Popen[str]] = {}
        self._logs: list[IO[bytes]] = []
        self._stopping = False
        self._restarter = threading.Thread(target=self._restart_server, daemon=True)

    def start_forge(self) -> None:
        """Start the fake GitHub API."""
        _, line = self._start(["dev", "forge", "--listen", "127.0.0.1:0"], "forge", {})
        self.forge_url = line.split()[3]
        self._report("forge ready   fake GitHub API")

    def install_kinds(self, definitions: Iterable[Path]) -> None:
        """Copy the definitions into the demo directory and make it the project root. Call before `start_server`.

        A kind resolves relative paths against its definition's directory, so running the originals would write files
        into the rmctl installation.
        """
        target = self.directory / ".rm" / "resource-managers"
        target.mkdir(parents=True, exist_ok=True)
        for definition in definitions:
            shutil.copyfile(definition, target / definition.name)
        self.write_settings(DEFINITION_SETTINGS.format(project=json.dumps(str(self.directory), ensure_ascii=False)))

    def write_settings(self, text: str) -> None:
        """Write the server's settings file. Call this before `start_server`."""
        (self.directory / SETTINGS).write_text(text)

    def start_server(self) -> None:
        self._server = self._start_server_process()
        self._restarter.start()

    def start_agent(self, plan: NodePlan, subnet: int, token: str) -> None:
        args = ["--node", plan.name, "--pool", POOL, "--server", f"unix:{self.directory}/agents.sock"]
        args += ["--cpu", str(plan.capacity), "--zone", plan.zone, "--address", plan.address(subnet)]
        for capability in plan.capabilities:
            args += ["--capability", capability]
        if plan.devices is not None:
            args += ["--devices", str(plan.devices)]
        else:
            args.append("--no-gpus")  # otherwise every node would report this machine's GPUs
        self._report(self.start_node(plan.name, args, {"RM_JOIN_TOKEN": token}))

    def start_node(self, name: str, flags: Sequence[str], environment: Mapping[str, str]) -> str:
        """Start an agent with its own data directory, and return its readiness line."""
        args = ["agent", *flags, "--data", str(self.directory / "agents" / name), "--engine", "none"]
        self._agents[name], line = self._start(args, name, environment)
        return line.removeprefix("rmctl ")

    def stop_node(self, name: str) -> None:
        """Stop an agent and then its jobs, as if its machine had been powered off."""
        _terminate(self._agents.pop(name))
        self._stop_jobs(name)

    def stop(self) -> None:
        """Stop the agents, then their jobs, then the server."""
        self._stopping = True
        for agent in self._agents.values():
            _terminate(agent)
        for name in self._agents:
            self._stop_jobs(name)
        for process in reversed(self._started):  # including one whose start was interrupted
            _terminate(process)
        for log in self._logs:
            log.close()

    def _stop_jobs(self, name: str) -> None:
        from rmctl.agent.jobs.cleanup import stop_all

        stop_all(self.directory / "agents" / name)

    def _start_server_process(self) -> subprocess.Popen[str]:
        args = ["server", "--data", str(self.directory), "--http", self._listen]
        if (self.directory / SETTINGS).exists():
            args += ["--config", str(self.directory / SETTINGS)]
        server, line = self._start(args, "server", {})
        self._report(line.removeprefix("rmctl "))
        return server

    def _restart_server(self) -> None:
        """Restart the server whenever it exits unexpectedly. Jobs are not affected."""
        while not self._stopping and self._server is not None:
            self._server.wait()
            if not self._stopping:
                self._report(f"server exited ({_describe_exit(self._server.returncode)}), restarting it")
                self._server = self._start_server_process()

    def _start(self, args: list[str], name: str, environment: Mapping[str, str]) -> tuple[subprocess.Popen[str], str]:
        """Start a process and return it with its first output line, which reports readiness. Raises CliError."""
        log = (self.directory / f"{name}.log").open("ab")
        self._logs.append(log)
        process = subprocess.Popen(
            [sys.executable, "-m", "rmctl", *args],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            env={**os.environ, **environment},
            start_new_session=True,
        )
        self._started.append(process)
        assert process.stdout is not None
        line = process.stdout.readline().rstrip("\n")
        if "ready" not in line:
            process.wait()
            raise CliError(f"{name} did not start: {_last_line(self.directory / f'{name}.log')}")
        threading.Thread(target=_drain, args=(process.stdout,), daemon=True).start()
        return process, line


def _terminate(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _drain(lines: IO[str]) -> None:
    for _ in lines:
        pass


def _describe_exit(code: int) -> str:
    return f"exit {code}" if code >= 0 else signal.Signals(-code).name


def _last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").strip().splitlines()
    return lines[-1] if lines else "its log is empty"
