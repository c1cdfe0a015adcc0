"""Launch failures in a shim that runs without an agent."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.fork_client import ForkClient
from rmctl.agent.jobs.launch import Launched, NotLaunched, launch
from rmctl.agent.shim.files import write_fence
from rmctl.agent.shim.processes import boottime
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM


def start(path: Path, *command: str, fence: Path | None = None) -> tuple[InstanceDirectory, Launched | NotLaunched]:
    directory = InstanceDirectory(path / "i-1")
    directory.create({})
    cwd = os.open(path, os.O_RDONLY)
    output = {"folder": str(path / "output"), "keep": 2**20, "facts": {}, "secrets": []}
    env = {"PATH": os.defpath}
    try:
        result = launch(ForkClient(), directory, command=command, env=env, cwd=cwd, grace=1, fence=fence, output=output)
        return directory, result
    finally:
        os.close(cwd)


@pytest.mark.parametrize(
    ("command", "reason", "code"),
    [
        (("no-such-program",), "no-such-program: No such file or directory", NO_PROGRAM),
        (("/etc/passwd",), "/etc/passwd: Permission denied", NO_PROGRAM),
        (("echo", "x" * 200_000), "echo: Argument list too long", INVALID_SPEC),
        (("echo", "a\0b"), "echo: embedded null byte", INVALID_SPEC),
    ],
)
def test_a_launch_fails_for_a_missing_program_or_an_invalid_spec(
    tmp_path: Path, command: tuple[str, ...], reason: str, code: str
):
    directory, result = start(tmp_path, *command)
    assert (result, directory.is_shim_running(), directory.job()) == (NotLaunched(reason, code), False, None)


def test_a_locked_instance_is_not_started_again(tmp_path: Path):
    directory, first = start(tmp_path, "sleep", "1000")
    assert isinstance(first, Launched)
    try:
        assert start(tmp_path, "touch", "again")[1] == NotLaunched("this instance is already being started")
    finally:
        directory.request_stop("stopped", "stopped as asked", 0)
        os.kill(directory.shim().pid, signal.SIGTERM)
        directory.wait_for_shim()
    exit_status = directory.exit()
    assert exit_status is not None
    assert (exit_status.signal, exit_status.reason, directory.is_shim_running(), (tmp_path / "again").exists()) == (
        15,
        "stopped as asked",
        False,
        False,
    )


def test_a_job_that_is_stopped_while_its_shim_starts_is_not_started(tmp_path: Path):
    directory, _ = start(tmp_path, "no-such-program")
    directory.request_stop("stopped", "a newer instance took over", 0)
    result = start(tmp_path, "touch", "ran")[1]
    assert (result, (tmp_path / "ran").exists()) == (NotLaunched("touch: stopped before it started"), False)


def test_a_job_with_an_expired_fence_is_not_started(tmp_path: Path):
    """The start request was delayed until the node was cut off, so the job may be running elsewhere by now."""
    write_fence(tmp_path / "fence", boottime() - 1)
    directory, result = start(tmp_path, "touch", "ran", fence=tmp_path / "fence")
    assert (result, directory.job(), (tmp_path / "ran").exists()) == (
        NotLaunched("touch: cut off from the server"),
        None,
        False,
    )
