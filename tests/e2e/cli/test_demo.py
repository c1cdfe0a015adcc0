"""The cloud demo and concurrent demos.

test_readme.py and test_wheel.py cover the main demo, and docs/live-channel.md the channel.
"""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from rmctl.cli.demo.workspace import check_unused, claim_workspace
from rmctl.cli.errors import CliError
from tests.support.demo import run_once
from tests.support.fleet import COMMAND


def test_the_cloud_demo_launches_instances_for_its_jobs_and_terminates_them(golden: Callable[[str, str], None]) -> None:
    code, output, errors = run_once("--cloud")
    assert (code, errors) == (0, "")
    golden("cli/demo-cloud.txt", output)


def test_the_demo_prints_to_a_pipe_as_it_goes_and_stops_its_server_when_the_pipe_closes() -> None:
    reader, writer = os.pipe2(os.O_DIRECT | os.O_CLOEXEC)  # each read returns one write
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with tempfile.TemporaryDirectory(prefix="rmctl-") as data:
        with subprocess.Popen([*COMMAND, "demo", "--once", "--data", data], stdout=writer, env=environment):
            os.close(writer)
            first_write = os.read(reader, 4096)
            os.close(reader)
        assert first_write == b"forge ready   fake GitHub API\n"
        check_unused(Path(data))


# Each test uses its own subnets, so it cannot collide with a real demo or a parallel test.


def test_a_second_demo_gets_another_subnet(tmp_path: Path) -> None:
    subnets = range(240, 242)
    with claim_workspace(tmp_path / "a", subnets) as first, claim_workspace(tmp_path / "b", subnets) as second:
        assert (first.subnet, second.subnet) == (240, 241)


def test_a_subnet_is_held_until_its_demo_ends(tmp_path: Path) -> None:
    subnets = range(242, 243)
    with (
        claim_workspace(tmp_path / "a", subnets),
        pytest.raises(CliError, match=r"^too many demos are running on this machine: the limit is 1$"),
        claim_workspace(tmp_path / "b", subnets),
    ):
        pass
    with claim_workspace(tmp_path / "b", subnets) as again:
        assert again.subnet == 242


def test_a_port_in_use_is_reported(tmp_path: Path) -> None:
    with (
        socket.create_server(("127.0.243.12", 8301)),
        pytest.raises(CliError, match=r"^cannot bind 127\.0\.243\.12:8301, .*: Address already in use$"),
        claim_workspace(tmp_path / "a", range(243, 244)),
    ):
        pass


def test_two_demos_cannot_be_combined() -> None:
    _, output, errors = run_once("--cloud", "--channel")
    assert output == ""
    assert "--cloud and --channel are different demos; choose one" in errors
