"""Runs a script against a real server and agent, of this checkout or of a release.

Everything runs in one network namespace with its own Podman, so that the scripts can use fixed ports.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from rmctl.resources.version import VERSION
from tests.compatibility.releases import output, unpack
from tests.compatibility.transcripts.recording import Result, Step, Transcript, normalize
from tests.compatibility.transcripts.script import HERE, Script
from tests.support.container_nodes import NETWORK_PROGRAMS, a_container_node
from tests.support.fleet import Fleet, a_fleet
from tests.support.forks import ROOT, forking_command

PROGRAMS = (*NETWORK_PROGRAMS, "curl", "haproxy", "jq", "nginx", "nginx-stream", "restic")
SLURM_COMMANDS = ("sacct", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun")
NODE = "box"
GPUS = [{"id": "GPU-00000001-0000-0000-0000-000000000000", "class": "gpu"}]
SCRIPTS_WITH_CONTAINERS = ("backups", "compose", "volumes")
SCRIPTS_WITH_A_FORGE = ("pull-requests", "repositories")
SCRIPTS_WITH_MEMBERS = ("bookings",)
FORGE = "127.0.0.1:7071"
SETTINGS = 'definitions.passEnvironment = ["GITHUB_API_URL"]'
MEMBER_SETTINGS = 'members = "daemon"\nhttp = ["127.0.0.1:7072"]\nloginSocket = "{directory}/login.sock"'
"""Debian and Ubuntu have an account `daemon` in a group of that name, so the machine needs no new account."""
RMCTL = 'if [ -n "$RM_INSTANCE" ]; then exec {executed} "$@"; else exec {forked} "$@"; fi'
"""A job must not use the fork server, whose children would be outside of the job's process tree."""


class Machine:
    """Has a container engine, and a fork server for each version that has been used."""

    def __init__(self, stack: ExitStack) -> None:
        self.node = stack.enter_context(a_container_node())
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rmctl-")))
        self._stack = stack
        self._commands: dict[str, Sequence[str]] = {}

    def command(self, version: str) -> Sequence[str]:
        if version not in self._commands:
            forking = forking_command(self._directory / version, _tree(version), self.node.enter)
            self._commands[version] = self._stack.enter_context(forking)
        return self._commands[version]


class Installation:
    """A server, one agent and a user's working directory."""

    def __init__(self, machine: Machine, fleet: Fleet, script: Script) -> None:
        self._machine = machine
        self._fleet = fleet
        self._script = script
        self._directory = directory = fleet.directory
        for name in ("bin", "project", "results", "repository"):
            (directory / name).mkdir()
        (directory / "gpus.json").write_text(json.dumps(GPUS))
        settings = [SETTINGS]
        if script.name in SCRIPTS_WITH_MEMBERS:
            settings.append(MEMBER_SETTINGS.format(directory=directory))
        (directory / "settings.toml").write_text("\n".join(settings))
        for name in SLURM_COMMANDS:
            self._write_program(name, f'exec rmctl {name} "$@"')
        fleet.cwd = directory / "project"
        if (definitions := HERE / "scripts" / script.name).exists():
            shutil.copytree(definitions, fleet.cwd / ".rm")
        fleet.environment = {
            "PATH": f"{directory}/bin:/usr/sbin:/usr/bin:/sbin:/bin:{os.environ['PATH']}",
            "HOME": str(directory),
            "RM_DATA": str(directory),
            "GITHUB_API_URL": f"http://{FORGE}",
            "LC_ALL": "C.UTF-8",
        }

    def install(self, version: str) -> None:
        """Install the client, the server and the agent, or upgrade them. Jobs keep running."""
        fleet, node = self._fleet, self._machine.node
        fleet.stop_processes()
        fleet.command = self._machine.command(version)
        fleet.environment["PYTHONPATH"] = str(_tree(version))  # for the processes that rmctl starts itself
        executed = ("env", f"PYTHONPATH={_tree(version)}", sys.executable, "-P", "-m", "rmctl")
        self._write_program("rmctl", RMCTL.format(forked=shlex.join(fleet.command), executed=shlex.join(executed)))
        server = fleet.server(f"--config={self._directory}/settings.toml")
        assert server.line, (self._directory / "server.log").read_text()

        engine = f"unix:{node.socket}" if self._script.name in SCRIPTS_WITH_CONTAINERS else "none"
        flags = ["--capacity=4", f"--address={node.address}", f"--engine={engine}"]
        flags += [f"--devices={self._directory}/gpus.json", f"--share={self._directory}/repository"]
        start_agent = fleet.restart_agent if fleet.nodes else fleet.agent
        assert start_agent(NODE, *flags).line, (self._directory / "agent.log").read_text()
        output(fleet, "wait", f"node/{NODE}", f"--for=jsonpath={{.status.agentVersion}}={version}")
        output(fleet, "wait", f"node/{NODE}")

    def run(self, *sections: str) -> Transcript:
        """Also print each command with its standard error, which is not recorded, but explains a failure."""
        return {step: result for section in sections for step, result in self._run_section(section)}

    def _run_section(self, section: str) -> Iterator[tuple[Step, Result]]:
        commands, results = self._script.sections[section], self._directory / "results"
        titles = [command.partition("\n")[0] for command in commands]
        lines = [(HERE / "functions.sh").read_text()]
        for number, command in enumerate(commands):
            lines.append(f"echo $ {shlex.quote(titles[number])}")
            lines.append(f"{{ {command}}} >{results}/{number}.out; echo $? >{results}/{number}.code")
        self._run_shell("\n".join(lines))

        seen: Counter[str] = Counter()
        for number, title in enumerate(titles):
            seen[title] += 1
            step = Step(section, title if seen[title] == 1 else f"{title} # {seen[title]}")
            code, out = ((results / f"{number}.{suffix}").read_text() for suffix in ("code", "out"))
            yield step, Result(int(code), normalize(out, self._directory))

    def _run_shell(self, text: str) -> None:
        command = [*self._machine.node.enter, "bash", "-u", "-o", "pipefail", "-c", text]
        options = {"cwd": self._fleet.cwd, "env": self._fleet.environment, "stdin": subprocess.DEVNULL}
        with subprocess.Popen(command, stderr=subprocess.STDOUT, start_new_session=True, **options) as shell:
            try:
                assert shell.wait() == 0, f"the shell could not run {self._script.name}.sh"
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGTERM)  # if the test has timed out

    def _write_program(self, name: str, text: str) -> None:
        path = self._directory / "bin" / name
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)


@contextmanager
def a_machine() -> Iterator[Machine]:
    with ExitStack() as stack:
        yield Machine(stack)


@contextmanager
def an_installation(machine: Machine, script: Script, version: str) -> Iterator[Installation]:
    try:
        with a_fleet() as fleet, a_fleet() as github:  # the second one outlasts an upgrade
            if script.name in SCRIPTS_WITH_A_FORGE:
                github.command = machine.command(VERSION)  # earlier fakes lack fields that GitHub has
                github.background("dev", "forge", f"--listen={FORGE}", f"--head={'a' * 40}")
            installation = Installation(machine, fleet, script)
            installation.install(version)
            yield installation
    finally:
        if script.name in SCRIPTS_WITH_CONTAINERS:
            machine.node.podman("rm", "--all", "--force", "--time=0")
            machine.node.podman("system", "prune", "--force", "--volumes")


def _tree(version: str) -> Path:
    return ROOT if version == VERSION else unpack(version)
