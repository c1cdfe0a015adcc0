"""Slurm's commands wait for a server that is restarting, since workflow tools give up after a few failures."""

from __future__ import annotations

import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from rmctl.cli.client.transport import http
from rmctl.cli.main import main
from tests.support.fake_api import Response, serving


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="rmctl-") as name:
        yield Path(name)


@pytest.fixture
def pauses(monkeypatch) -> list[float]:
    """The client's pauses between attempts, which take no time but advance its clock."""
    seconds: list[float] = []
    monkeypatch.setattr(http.time, "sleep", seconds.append)
    monkeypatch.setattr(http.time, "monotonic", lambda: sum(seconds))
    return seconds


@pytest.mark.parametrize("command", ["sacct -n", "squeue -h", "scancel --me"])
def test_a_command_silently_outlasts_a_restart(command, directory, monkeypatch, capsys):
    (directory / "lock").touch()
    with ExitStack() as stack:

        def start_server(_seconds):
            stack.enter_context(serving(directory)).on("GET workload", Response({"now": 0, "items": []}))

        monkeypatch.setattr(http.time, "sleep", start_server)
        assert main(["--server", f"unix:{directory}/api.sock", *command.split()]) == 0
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize("servers", [1, 2])
def test_a_command_gives_up_after_a_minute(servers, pauses, capsys):
    with socket.socket() as first, socket.socket() as second:
        for closed in (first, second):
            closed.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{closed.getsockname()[1]}" for closed in (first, second)[:servers]]
        assert main(["--server", ",".join(addresses), "sbatch", "--wrap", "true"]) == 1
    assert sum(pauses) == 60
    assert capsys.readouterr().err.startswith("sbatch: error: cannot reach the server at ")


@pytest.mark.parametrize(("command", "has_run"), [("squeue", False), ("scontrol ping", True), ("get jobs", True)])
def test_a_wrong_address_a_ping_and_other_verbs_fail_immediately(command, has_run, directory, pauses):
    if has_run:
        (directory / "lock").touch()
    assert main(["--server", f"unix:{directory}/api.sock", *command.split()]) != 0
    assert pauses == []
