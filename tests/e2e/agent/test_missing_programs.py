"""Placement of a job whose program is installed on only one of two nodes."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.support.fleet import SLEEPER, a_fleet
from tests.support.sampling import WHOLE


def test_a_job_returns_to_the_node_that_has_its_program(tmp_path: Path) -> None:
    """After a failure, the other node is tried first and rejects the job."""
    (tmp_path / "shop-tool").write_text("#!/bin/sh\nexec sleep 1000\n")
    (tmp_path / "shop-tool").chmod(0o755)
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("without", "--capacity", "4")
        fleet.environment["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
        fleet.agent("with", "--capacity", "4")
        manifest = SLEEPER.replace("NAME", "site").replace('[sleep, "1000"]', "[shop-tool]")
        assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=manifest).code == 0
        for kills in range(1, 6 if WHOLE else 3):
            output = fleet.rmctl("get", "job/site/primary/main", "-o", "jsonpath={.status.node} {.status.pid}").out
            node, pid = output.split()
            assert node == "with"
            os.kill(int(pid), signal.SIGKILL)
            failed = f"jsonpath={{.status.restarts.failed}}={kills}"
            assert fleet.rmctl("wait", "job/site/primary/main", f"--for={failed}").code == 0
            assert fleet.rmctl("wait", "job/site/primary/main").code == 0
        assert fleet.rmctl("get", "bundle/site", "-o", "jsonpath={.status.broken}").out.strip() == ""
