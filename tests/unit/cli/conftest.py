"""Fixtures that run rmctl in-process against a fake server."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.cli.client.transport.contexts import CREDENTIAL_ENV_VARS
from rmctl.cli.main import main
from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fake_api import FakeApi, serving


@pytest.fixture(autouse=True)
def _alone(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Keep the developer's own configuration and state out of the tests."""
    for name in (
        "RMCTL_SERVER",
        "RM_DATA",
        "RM_AGENTS",
        "RM_JOIN_TOKEN",
        "RMCTL_ID_TOKEN",
        *CREDENTIAL_ENV_VARS.values(),
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RMCTL_CONFIG", str(tmp_path / "no-contexts.toml"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def api() -> Iterator[FakeApi]:
    """Uses a short path, because Unix socket paths are limited to 107 bytes."""
    with tempfile.TemporaryDirectory(prefix="rmctl-") as directory, serving(Path(directory)) as server:
        yield server


@pytest.fixture
def rmctl(api: FakeApi, capsys: pytest.CaptureFixture[str]) -> Rmctl:
    """Run a command against the fake server: `rmctl("get", "jobs")`."""

    def run(*args: str) -> CliResult:
        code = main(["--server", api.address, *args])
        captured = capsys.readouterr()
        return CliResult(code, captured.out, captured.err)

    return run
