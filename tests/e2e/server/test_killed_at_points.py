"""The server crashes at each named kill point, and the restarted server completes the work exactly once."""

from __future__ import annotations

import json
import signal

import pytest

from tests.fixtures.processes import fleet_without_server  # noqa: F401
from tests.support.fleet import Fleet

POINTS = ("after-placement", "after-intent", "before-apply", "after-apply", "after-receipt")
BUNDLE = {
    "apiVersion": "rmctl/v1",
    "kind": "bundle",
    "metadata": {"name": "once"},
    "spec": {
        "pool": "default",
        "jobs": [
            {
                "jobName": "main",
                "command": ["sh", "-c", "echo started; exec sleep 1000"],
                "requirements": {"requiredCapacity": 0.5, "onRuntimeFailure": "avoidSpare"},
            }
        ],
    },
}


@pytest.mark.parametrize("point", POINTS)
def test_a_job_starts_exactly_once_after_a_crash_at_the_kill_point(fleet: Fleet, point: str) -> None:
    first = fleet.server()
    fleet.agent("node-k", "--capacity", "2")
    first.popen.terminate()
    first.popen.wait()
    fleet.environment["RM_SERVER_KILLAT"] = point
    doomed = fleet.server()
    fleet.rmctl("apply", "-f", "-", stdin=json.dumps(BUNDLE))
    assert doomed.popen.wait() == -signal.SIGKILL
    del fleet.environment["RM_SERVER_KILLAT"]
    fleet.server()
    waited = fleet.rmctl("wait", "bundle/once", "--timeout", "120s")
    assert waited.code == 0, waited.err
    assert fleet.rmctl("logs", "once").out == "started\n"
    job = json.loads(fleet.rmctl("get", "once/main", "-o", "json").out)
    assert (job["status"]["attempt"], job["status"]["restarts"]["failed"]) == (1, 0)


def test_an_interrupted_schema_migration_is_retried(fleet: Fleet) -> None:
    fleet.environment["RM_SERVER_KILLAT"] = "in-schema-migration"
    doomed = fleet.server()
    assert (doomed.line, doomed.popen.wait()) == ("", -signal.SIGKILL)
    del fleet.environment["RM_SERVER_KILLAT"]
    assert "ready" in fleet.server().line
