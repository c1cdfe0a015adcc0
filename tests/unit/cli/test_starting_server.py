"""Connecting to a server that is still starting, or has been killed."""

from __future__ import annotations

import os
import socket
import tempfile
from pathlib import Path

import pytest

from rmctl.cli.main import main
from rmctl.store.db.lock import lock_directory


def test_the_hint_mentions_a_server_that_is_still_starting(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    command = ["--server", f"unix:{tmp_path}/rmctl.sock", "get", "pools"]
    lock = lock_directory(tmp_path)
    assert main(command) == 4
    expected = (
        f"hint: a server (pid {os.getpid()}) is starting or stopping at this address; try again in a few seconds\n"
    )
    assert capsys.readouterr().err.endswith(expected)
    lock.release()
    assert main(command) == 4
    assert "hint: start a server with" in capsys.readouterr().err


def test_the_hint_for_a_killed_server_does_not_suggest_a_second_one(capsys: pytest.CaptureFixture[str]) -> None:
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, socket.socket(socket.AF_UNIX) as abandoned:
        abandoned.bind(f"{directory}/rmctl.sock")
        assert main(["--server", f"unix:{directory}/rmctl.sock", "get", "pools"]) == 4
    assert "hint: the server at this address has exited without shutting down" in capsys.readouterr().err
