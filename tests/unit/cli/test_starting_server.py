"""Connecting to a server that is still starting."""

from __future__ import annotations

import os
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
