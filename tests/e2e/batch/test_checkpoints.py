"""Warnings, extensions, requeues and cancellations, with a real server, agent and shims."""

from __future__ import annotations

import json
import shlex

import pytest

from rmctl.client import Client
from tests.support.fleet import a_fleet
from tests.support.waiting import until

WAIT = "while :; do sleep 0.05; done"
JOB_AND_TASK = [pytest.param({}, id="job"), pytest.param({"tasks": 1}, id="task", marks=pytest.mark.night)]


@pytest.fixture(scope="module")
def fleet():
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("n1", "--capacity", "4")
        run(fleet, "wait", "node/n1")
        yield fleet


@pytest.fixture
def client(fleet):
    return Client(server=f"unix:{fleet.directory}/rmctl.sock")


def run(fleet, *args, stdin="", code=0):
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == code, result.err
    return result.out + (result.err if code else "")


def apply(fleet, name, script, **fields):
    entry = {"jobName": "run", "command": ["sh", "-c", script], "requirements": {"onRuntimeFailure": "drop"}, **fields}
    bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": {"jobs": [entry]}}
    run(fleet, "apply", "-f", "-", stdin=json.dumps(bundle))


def lines(path, count):
    return until(lambda: path.read_text().splitlines() if path.exists() else [], lambda found: len(found) >= count)


@pytest.mark.parametrize("tasks", JOB_AND_TASK)
def test_a_raised_limit_moves_the_warning_and_survives_an_agent_restart(fleet, client, tmp_path, tasks):
    """The first warning is due as the job starts. A second one shows that the shim has moved it."""
    name, log = f"longer{len(tasks)}", tmp_path / "log"
    script = f"trap 'echo warned $$ >> {log}' USR1; echo started $$ >> {log}; {WAIT}"
    apply(fleet, name, script, timeLimitSeconds=600, warning={"signal": "USR1", "seconds": 599}, **tasks)
    lines(log, 2)
    assert run(fleet, "extend", name, "1s") == f"job/{name}/primary/run extended: its time limit is 10m01s\n"
    fleet.agents["n1"].popen.kill()
    fleet.agents["n1"].popen.wait()
    pid = lines(log, 3)[0].split()[1]
    fleet.agents["n1"] = fleet.restart_agent("n1", "--capacity", "4")
    assert client.job(name).extend(1) == 602
    assert lines(log, 4) == [f"started {pid}", *[f"warned {pid}"] * 3]
    client.job(name).delete()


@pytest.mark.parametrize("tasks", JOB_AND_TASK)
def test_a_job_requeues_itself_on_its_warning(fleet, tmp_path, tasks):
    name, log = f"again{len(tasks)}", tmp_path / "log"
    server = f"unix:{fleet.directory}/rmctl.sock"
    requeue = shlex.join([*fleet.command, "--server", server, "requeue", name, *(("--task", "0") if tasks else ())])
    script = f"trap '' TERM; trap \"{requeue}; exit 3\" USR2; echo $RM_ATTEMPT >> {log}; [ $RM_ATTEMPT = 2 ] || {WAIT}"
    apply(fleet, name, script, timeLimitSeconds=600, warning={"signal": "USR2", "seconds": 599}, **tasks)
    run(fleet, "wait", f"bundle/{name}", "--for=completed")
    assert log.read_text() == "1\n2\n"


def test_a_cancelled_job_keeps_its_log_and_ends_the_wait(fleet, client):
    job = client.submit(["sh", "-c", f"echo hello; {WAIT}"], name="doomed")
    until(lambda: fleet.rmctl("logs", "doomed").out)
    assert run(fleet, "cancel", "doomed") == "job/doomed/primary/run cancelled\n"
    assert "was cancelled by" in run(fleet, "wait", "bundle/doomed", "--for=completed", code=8)
    assert run(fleet, "start", "doomed") == "job/doomed/primary/run unchanged\n"
    (failure,) = job.wait(60).failed
    assert (failure.reason.startswith("was cancelled by"), job.logs()[:6], job.cancel()) == (True, "hello\n", False)


def test_one_task_is_signalled_and_cancelled(client, tmp_path):
    log = tmp_path / "log"
    script = f"trap 'echo got $RM_TASK_INDEX >> {log}; exit 0' HUP; echo up >> {log}; {WAIT}"
    job = client.map(["sh", "-c", script], [{}] * 3, concurrency=2)
    assert job.cancel(task=2)
    lines(log, 2)
    assert job.signal("HUP", task=1)
    assert lines(log, 3)[2:] == ["got 1"]
    assert job.cancel(task=0)
    assert [(failure.index, failure.reason) for failure in job.wait(60).failed] == [(0, "Cancelled"), (2, "Cancelled")]
