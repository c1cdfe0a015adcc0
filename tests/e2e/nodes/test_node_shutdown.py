"""Node shutdown with real jobs: they get their grace period, restart afterwards, and do not count as failed."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.main import stop_jobs
from tests.support.fleet import Fleet, a_fleet

pytestmark = pytest.mark.slow

SERVICE = "trap 'echo term >> log; exit 0' TERM; echo up >> log; sleep 1000 & wait"
STUBBORN = "trap '' TERM; echo up >> log; sleep 1000"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("a", "--capacity", "8")
        yield fleet


def start(fleet: Fleet, name: str, script: str, **fields: Any) -> None:
    requirements = {"requiredCapacity": 1, "onRuntimeFailure": "avoidSpare", "maxRestartsPerHour": 0}
    job = {"jobName": "j", "command": ["sh", "-c", script], "requirements": requirements, **fields}
    spec = {"pool": "default", "jobs": [job]}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}
    result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(bundle))
    assert result.code == 0, result.err


def log(fleet: Fleet, name: str) -> list[str]:
    (directory,) = (fleet.directory / "agents" / "a" / "jobs").glob(f"*{name}.primary.j")
    return (directory / "log").read_text().split()


def after_restart(fleet: Fleet, name: str) -> tuple[object, ...]:
    """Waits for the restart, and returns the last exit's cause, code and signal, and the restart count."""
    job = f"job/{name}/primary/j"
    for condition in ("{.status.attempt}=2", "{.status.phase}=running"):
        result = fleet.rmctl("wait", job, f"--for=jsonpath={condition}")
        assert result.code == 0, result.err
    status = json.loads(fleet.rmctl("get", job, "-o", "json").out)["status"]
    last, restarts = status["lastExit"], status["restarts"]
    return last["cause"], last.get("code"), last.get("signal"), restarts["failed"] + restarts["lastHour"]


def test_stop_jobs_gives_each_job_its_own_grace_period(fleet: Fleet) -> None:
    start(fleet, "clean", SERVICE.replace("echo term", "sleep 1.5; echo term"), stopGraceSeconds=300)
    start(fleet, "stubborn", STUBBORN, stopGraceSeconds=1)
    rejected = fleet.rmctl("agent", "--node", "a", "--stop-jobs")
    assert (rejected.code, "another agent" in rejected.err, log(fleet, "clean")) == (5, True, ["up"])
    fleet.agents["a"].popen.terminate()
    fleet.agents["a"].popen.wait()
    result = fleet.rmctl("agent", "--node", "a", "--stop-jobs")
    logged = log(fleet, "clean")
    fleet.agents["a"] = fleet.restart_agent("a", "--capacity", "8")
    assert (result.code, logged) == (0, ["up", "term"]), result.err
    assert after_restart(fleet, "clean") == ("nodeShutdown", 0, None, 0)
    assert after_restart(fleet, "stubborn") == ("nodeShutdown", None, signal.SIGKILL, 0)


def test_stop_jobs_warns_if_the_data_directory_is_missing(tmp_path, capsys) -> None:
    assert stop_jobs(tmp_path / "a") == 0
    assert capsys.readouterr().err == (
        f"rmctl: warning: no jobs were stopped, because {tmp_path}/a does not exist; pass the agent's --data\n"
    )


def test_stop_jobs_stops_a_job_after_its_dependents(fleet: Fleet) -> None:
    """`web` ignores SIGTERM, so `db` gets its signal once `web` has been killed."""
    order = fleet.directory / "order"
    scripts = {
        "db": f"trap 'kill -0 $(cat {order}.pid) || echo db >> {order}; exit' TERM; sleep 1000 & wait",
        "web": f"echo $$ > {order}.pid; trap 'echo web >> {order}' TERM; while :; do sleep 1000 & wait; done",
        "proxy": f"trap 'sleep 0.5; echo proxy >> {order}; exit' TERM; sleep 1000 & wait",
    }
    fields = {"web": {"after": {"db": "ready"}, "stopGraceSeconds": 1}, "proxy": {"after": {"web": "ready"}}}
    requirements = {"requiredCapacity": 0.1}
    jobs = [
        {"jobName": name, "command": ["sh", "-c", script], "requirements": requirements, **fields.get(name, {})}
        for name, script in scripts.items()
    ]
    spec = {"pool": "default", "jobs": jobs}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "chain"}, "spec": spec}
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(bundle)).code == 0
    fleet.agents["a"].popen.terminate()
    fleet.agents["a"].popen.wait()
    result = fleet.rmctl("agent", "--node", "a", "--stop-jobs")
    logged = order.read_text().split()
    fleet.agents["a"] = fleet.restart_agent("a", "--capacity", "8")
    assert (result.code, logged) == (0, ["proxy", "web", "db"]), result.err


def test_a_service_survives_the_final_sigterm_of_a_shutdown_without_the_unit(fleet: Fleet) -> None:
    """Like systemd, the test sends SIGSTOP, SIGTERM and SIGCONT to every process."""
    start(fleet, "swept", SERVICE)
    status = json.loads(fleet.rmctl("get", "job/swept/primary/j", "-o", "json").out)["status"]
    shim = InstanceDirectory(fleet.directory / "agents" / "a" / "instances" / status["instanceId"]).shim()
    assert shim is not None
    for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGCONT):
        for pid in (status["pid"], shim.pid):
            os.kill(pid, number)
    assert after_restart(fleet, "swept") == ("nodeShutdown", 0, None, 0)


def test_a_command_that_exits_with_0_during_shutdown_does_not_count_as_succeeded(fleet: Fleet) -> None:
    """The command's parent is its shim."""
    result = fleet.rmctl("run", "--", "sh", "-c", "trap 'exit 0' TERM; echo begun; kill $PPID; sleep 1000 & wait")
    assert (result.code, result.out, "node shut down" in result.err) == (8, "begun\n", True), result.err
