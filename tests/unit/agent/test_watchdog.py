"""An `exec` command is watched from its first instruction, and does not notice its launcher."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from rmctl.agent.jobs.watchdog import WatchedCommand
from rmctl.agent.shim.processes import find_job_processes
from tests.support.waiting import until

DYING_AGENT = """
import os, subprocess, sys
from rmctl.agent.jobs.watchdog import WatchedCommand
spawn = subprocess.Popen
def spawn_and_die(*args, **options):
    spawn(*args, **options).stdout.readline()
    os.kill(os.getpid(), 9)
subprocess.Popen = spawn_and_die
WatchedCommand(["sh", "-c", "sleep 1000 & touch ran; echo; wait"], {"MARK": sys.argv[1]}, sys.argv[1], (), "")
"""


def run(directory: Path, *argv: str, **env: str) -> tuple[int, bytes, bytes]:
    command = WatchedCommand(argv, {"PATH": os.defpath, **env}, directory, (), "")
    output, errors = command.process.communicate()
    command.release(kill_command=False)
    return command.process.returncode, output, errors


def test_a_command_is_killed_if_the_agent_dies_immediately_after_spawning_it(tmp_path: Path) -> None:
    agent = subprocess.run([sys.executable, "-c", DYING_AGENT, tmp_path], check=False)
    assert (agent.returncode, (tmp_path / "ran").exists()) == (-signal.SIGKILL, True)
    until(lambda: not find_job_processes(f"MARK={tmp_path}".encode()))


def test_a_command_gets_exactly_its_environment(tmp_path: Path) -> None:
    expected = f"PATH={os.defpath}\nLANG=C\nPYTHONHOME=a=ü\n\n"
    assert run(tmp_path, "env", LANG="C", PYTHONHOME="a=ü\n") == (0, expected.encode(), b"")


def test_a_command_inherits_no_descriptors_or_children(tmp_path: Path) -> None:
    code = "import os; print(*os.listdir('/proc/self/fd')); os.wait()"
    _, output, errors = run(tmp_path, sys.executable, "-I", "-S", "-c", code)
    assert (output, b"ChildProcessError" in errors) == (b"0 1 2 3\n", True)  # `listdir` opens the last one


def test_a_missing_program_fails_with_its_name_and_the_reason(tmp_path: Path) -> None:
    assert run(tmp_path, "no-such-program") == (126, b"", b"no-such-program: No such file or directory\n")
