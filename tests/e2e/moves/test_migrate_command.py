"""`rmctl migrate` against a real server and two agents: exit codes and resulting state."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.fleet import COMMAND, Fleet, a_fleet
from tests.support.waiting import until

JOB = "job/app/primary/main"
RUN_FOREVER = "while :; do sleep 0.1; done"
READINESS = {"exec": ["test", "-e", "ready"], "periodSeconds": 1}


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        for name in ("node-a", "node-b"):
            fleet.agent(name, "--capacity", "2", "--no-gpus")
        yield fleet


def run(fleet: Fleet, script: str, *, vcpu: float = 0.5, **job: object) -> dict[str, Any]:
    """Recreates the job with this script, and returns its status once it is ready."""
    fleet.rmctl("delete", "bundle/app")
    requirements = {"requiredCapacity": vcpu, "onRuntimeFailure": "avoidSpare"}
    entry = {"jobName": "main", "command": ["sh", "-c", script], "requirements": requirements, **job}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "app"}}
    document = {**bundle, "spec": {"pool": "default", "jobs": [entry]}}
    applied = fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "60s", stdin=json.dumps(document))
    assert applied.code == 0, applied.err
    return status(fleet, JOB)


def status(fleet: Fleet, name: str) -> dict[str, Any]:
    result = fleet.rmctl("get", name, "-o", "json")
    assert result.code == 0, result.err
    document: dict[str, Any] = json.loads(result.out)["status"]
    return document


def other(node: str) -> str:
    return {"node-a": "node-b", "node-b": "node-a"}[node]


@pytest.mark.req("F300", "F303", "F327", "F330")
def test_a_job_moves_and_each_phase_is_printed(fleet: Fleet) -> None:
    before = run(fleet, RUN_FOREVER)
    result = fleet.rmctl("migrate", "app/main", "--to", other(before["node"]), "--reason", "new disk")
    assert result.code == 0, result.err
    assert result.out.startswith(f"{JOB} is running on {other(before['node'])}, moved from {before['node']}")
    phases = ["pending", "placing", "preparing", "stoppingSource", "startingTarget", "done"]
    assert list(dict.fromkeys(line.split()[1] for line in result.err.splitlines())) == phases
    after = status(fleet, JOB)
    assert (after["node"], after["restarts"]["lastHour"]) == (other(before["node"]), 0)
    assert "root" not in fleet.rmctl("get", "migrations").out
    listed = fleet.rmctl("get", "migrations", "--all").out
    assert f"app/primary/main, from {before['node']}" in listed


@pytest.mark.req("F322", "F329")
def test_the_old_process_keeps_running_if_the_new_one_exits_immediately(fleet: Fleet) -> None:
    marker = fleet.directory / "fails"
    before = run(fleet, f"test -e {marker} && {{ echo no licence here; exit 3; }}; {RUN_FOREVER}")
    marker.touch()
    result = fleet.rmctl("migrate", "app/main", "--strategy", "overlap")
    marker.unlink()
    assert result.code == 8
    assert f"{JOB} remains on {before['node']}: the new instance ended" in result.err
    command = result.err.splitlines()[-1].removeprefix("hint: rmctl ").split()
    assert "no licence here" in fleet.rmctl(*command).out
    until(lambda: not status(fleet, f"node/{other(before['node'])}")["capacity"]["vcpu"]["reserved"])
    after = status(fleet, JOB)
    assert (after["pid"], after["node"]) == (before["pid"], before["node"])


@pytest.mark.req("F306")
def test_migrate_exits_with_6_without_free_capacity(fleet: Fleet) -> None:
    limits = '{"spec": {"migration": {"placingMs": 500}}}'
    assert fleet.rmctl("patch", "pool/default", "-p", limits).code == 0
    before = run(fleet, RUN_FOREVER, vcpu=1.5)
    assert fleet.rmctl("cordon", other(before["node"])).code == 0
    result = fleet.rmctl("migrate", "app/main")
    fleet.rmctl("uncordon", other(before["node"]))
    assert result.code == 6, result.err
    assert f"{JOB} remains on {before['node']}: no target node: no node fits" in result.err


@pytest.mark.req("F325", "F307")
def test_a_migration_continues_after_ctrl_c_and_can_then_be_aborted(fleet: Fleet) -> None:
    gate = fleet.directory / "gate"
    gate.touch()
    script = f"until test -e {gate}; do sleep 0.1; done; touch ready; {RUN_FOREVER}"
    before = run(fleet, script, readiness=READINESS, migrationStrategy="overlap")
    gate.unlink()  # so that the new process is never ready
    args = [*COMMAND, "migrate", "app/main"]
    with subprocess.Popen(args, env=fleet.environment, stderr=subprocess.PIPE, text=True) as command:
        assert command.stderr is not None
        while "startingTarget" not in command.stderr.readline():
            pass
        command.send_signal(signal.SIGINT)
        assert "the migration continues" in command.stderr.read()
    assert command.returncode == 130
    assert fleet.rmctl("migrate", "app/main").code == 3
    assert "Reason for the move" in fleet.rmctl("why", JOB).out
    aborted = fleet.rmctl("migration", "abort", "app/main", "--reason", "wrong job")
    assert (aborted.code, aborted.out.endswith(f"{JOB} remains on {before['node']}\n")) == (0, True)
    assert status(fleet, JOB)["pid"] == before["pid"]
    assert fleet.rmctl("migration", "abort", "app/main", "--reason", "again").code == 3


def test_an_unknown_job_is_rejected(fleet: Fleet) -> None:
    result = fleet.rmctl("migrate", "nothing/main")
    assert (result.code, result.err) == (
        3,
        'rmctl: error: (NotFound) job "nothing/primary/main" not found in project default\n',
    )
