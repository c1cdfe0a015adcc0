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


def test_a_member_who_has_not_logged_in_is_told_to(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("RM_DATA", str(tmp_path))
    monkeypatch.delenv("RMCTL_SERVER", raising=False)
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, socket.socket(socket.AF_UNIX) as login:
        monkeypatch.setattr("rmctl.resources.owners.LOGIN_SOCKET", f"{directory}/login.sock")
        login.bind(f"{directory}/login.sock")
        for command in (["sinfo"], ["get", "jobs"]):
            assert main(command) != 0
            assert "run `rmctl login`" in capsys.readouterr().err
        assert main(["--server", f"unix:{directory}/other.sock", "get", "jobs"]) == 4
        assert "rmctl login" not in capsys.readouterr().err


def test_nobody_is_told_to_start_a_second_server_beside_an_installed_one(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("RM_DATA", str(tmp_path / "own"))
    monkeypatch.delenv("RMCTL_SERVER", raising=False)
    monkeypatch.setattr("rmctl.resources.installation.SERVER_DATA", str(tmp_path))
    assert main(["get", "jobs"]) == 4
    assert f"as root, set RMCTL_SERVER=unix:{tmp_path}/rmctl.sock" in capsys.readouterr().err
    assert main(["--server", f"unix:{tmp_path}/rmctl.sock", "get", "jobs"]) == 4
    assert "systemctl status rmctl-server" in capsys.readouterr().err
