"""`rmctl run` with real processes: exit codes, Ctrl-C, and a server crash mid-run."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

from tests.fixtures.processes import fleet_without_server  # noqa: F401
from tests.support.fleet import COMMAND, Fleet


def start_run(fleet: Fleet, *args: str) -> subprocess.Popen[str]:
    command = ["env", "--default-signal=INT", *COMMAND, "run", *args]  # background jobs ignore SIGINT
    return subprocess.Popen(
        command,
        env=fleet.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def test_a_command_runs_to_completion(fleet: Fleet, tmp_path: Path) -> None:
    server = fleet.server()
    fleet.agent("box", "--capacity", "4")
    failed = fleet.rmctl("run", "--env", "WORD=hi", "--", "sh", "-c", "echo $WORD; exit 3")
    assert (failed.code, failed.out, failed.err) == (3, "hi\n", "")
    assert fleet.rmctl("run", "--", "sh", "-c", "kill -9 $$").code == 137
    missing = fleet.rmctl("run", "--name", "missing", "--", "no-such-program")
    assert (missing.code, missing.err) == (8, "rmctl: error: no-such-program: No such file or directory on box\n")
    large = fleet.rmctl("run", "--name", "large", "--cpu", "64", "--timeout", "1s", "--", "true")
    assert large.code == 7
    assert "4 vCPU free, 64 needed" in large.err

    mark = tmp_path / "mark"
    long = start_run(fleet, "--", "sh", "-c", f"echo one; until [ -e {mark} ]; do sleep 0.1; done; echo two; exit 5")
    assert long.stdout is not None
    assert long.stdout.readline() == "one\n"
    server.popen.kill()
    server.popen.wait()
    mark.touch()
    fleet.server()
    assert (long.communicate()[0], long.returncode) == ("two\n", 5)

    stopped = start_run(fleet, "--name", "stopped", "--", "sh", "-c", "echo begun; exec sleep 1000")
    assert stopped.stdout is not None
    assert stopped.stdout.readline() == "begun\n"
    stopped.send_signal(signal.SIGINT)
    assert stopped.communicate()[0] == ""
    assert stopped.returncode == 130
    for name in ("missing", "large", "stopped"):
        assert fleet.rmctl("wait", f"bundle/{name}", "--for=delete").code == 0
        assert fleet.rmctl("history", f"bundle/{name}").code == 3
