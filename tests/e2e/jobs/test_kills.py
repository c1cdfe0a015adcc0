"""SIGKILL of jobs, agents and the server, singly and together: the desired state returns, with no duplicates."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.waiting import until

TWO_NODES = """
apiVersion: rmctl/v1
kind: bundle
metadata: {name: pair}
spec:
  pool: default
  resiliencePolicy: {sameNode: forbid}
  jobs:
    - jobName: hold
      command: [sh, -c, "exec tail -f /dev/null"]
      requirements: {requiredCapacity: 1, onRuntimeFailure: avoidSpare}
    - jobName: side
      command: [sh, -c, "exec tail -f /dev/null"]
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
"""


class Stage:
    """A server and two agents that a test may kill and start again."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.server = fleet.server()
        self.agents = {name: fleet.agent(name, "--capacity", "4") for name in ("left", "right")}

    def jobs(self) -> dict[str, Any]:
        """Returns each job's status, by job name."""
        items = json.loads(self.fleet.rmctl("get", "jobs", "-o", "json").out)["items"]
        return {item["metadata"]["name"]: item["status"] for item in items}

    def pids(self) -> dict[str, int]:
        return {name: status["pid"] for name, status in self.jobs().items()}

    def ready(self) -> None:
        result = self.fleet.rmctl("wait", "bundle/pair", "--for=Ready", "--timeout=60s")
        assert result.code == 0, result.err

    def restart_server(self) -> None:
        self.server = self.fleet.server()

    def restart_agent(self, name: str) -> None:
        self.agents[name] = self.fleet.restart_agent(name)


@pytest.fixture
def stage() -> Iterator[Stage]:
    with a_fleet() as fleet:
        stage = Stage(fleet)
        assert fleet.rmctl("apply", "-f", "-", stdin=TWO_NODES).code == 0
        stage.ready()
        yield stage


def kill(process: Process) -> None:
    process.popen.kill()
    process.popen.wait()


def instance_pids(instance: str) -> list[int]:
    """Returns the local PIDs that carry the instance's marker, which excludes shims and their helpers."""
    pids = []
    for directory in Path("/proc").iterdir():
        if directory.name.isdigit():
            try:
                environment = (directory / "environ").read_bytes().split(b"\0")
            except OSError:
                continue
            if f"RM_INSTANCE={instance}".encode() in environment:
                pids.append(int(directory.name))
    return pids


def verified_pids(stage: Stage) -> dict[str, int]:
    """Asserts that each job has exactly the process in its status, and returns the PIDs."""
    statuses = stage.jobs()
    pids = {name: status["pid"] for name, status in statuses.items()}
    assert {name: instance_pids(status["instanceId"]) for name, status in statuses.items()} == {
        n: [p] for n, p in pids.items()
    }
    return pids


@pytest.mark.req("F124", "F125")
def test_a_killed_job_restarts_once_and_the_restart_is_counted(stage: Stage) -> None:
    before = verified_pids(stage)
    os.kill(before["pair.primary.hold"], signal.SIGKILL)
    result = stage.fleet.rmctl("wait", "job/pair/primary/hold", "--for=jsonpath={.status.attempt}=2", "--timeout=60s")
    assert result.code == 0, result.err
    stage.ready()
    after = verified_pids(stage)
    status = stage.jobs()["pair.primary.hold"]
    assert (status["restarts"]["failed"], status["restarts"]["lastHour"], status["lastExit"]["signal"]) == (1, 1, 9)
    assert {name for name in after if after[name] != before[name]} == {"pair.primary.hold"}


def test_killing_the_server_restarts_no_jobs(stage: Stage) -> None:
    before = verified_pids(stage)
    kill(stage.server)
    stage.restart_server()
    stage.ready()
    assert verified_pids(stage) == before
    assert {status["restarts"].get("failed", 0) for status in stage.jobs().values()} == {0}


def test_a_restarted_agent_adopts_its_jobs(stage: Stage) -> None:
    before = verified_pids(stage)
    for name, process in list(stage.agents.items()):
        kill(process)
        stage.restart_agent(name)
    stage.ready()
    assert verified_pids(stage) == before
    assert {status["restarts"].get("failed", 0) for status in stage.jobs().values()} == {0}


def test_killing_server_agents_and_a_job_together_restarts_only_that_job(stage: Stage) -> None:
    before = verified_pids(stage)
    victim = "pair.backup.side"
    kill(stage.server)
    for process in stage.agents.values():
        kill(process)
    os.kill(before[victim], signal.SIGKILL)
    stage.restart_server()
    for name in list(stage.agents):
        stage.restart_agent(name)
    result = stage.fleet.rmctl("wait", "job/pair/backup/side", "--for=jsonpath={.status.attempt}=2", "--timeout=60s")
    assert result.code == 0, result.err
    stage.ready()
    after = verified_pids(stage)
    assert {name for name in after if after[name] != before[name]} == {victim}
    assert {
        name: s["restarts"].get("failed", 0) for name, s in stage.jobs().items() if name != victim
    } == dict.fromkeys(set(before) - {victim}, 0)


def test_an_exit_while_the_server_is_down_is_reported_with_its_real_time(stage: Stage) -> None:
    before = verified_pids(stage)
    kill(stage.server)
    os.kill(before["pair.primary.side"], signal.SIGKILL)
    until(lambda: not is_alive(before["pair.primary.side"]))
    stage.restart_server()
    started = json.loads(stage.fleet.rmctl("server", "status", "-o", "json").out)["startedAt"]
    result = stage.fleet.rmctl("wait", "job/pair/primary/side", "--for=jsonpath={.status.attempt}=2", "--timeout=60s")
    assert result.code == 0, result.err
    assert datetime.fromisoformat(stage.jobs()["pair.primary.side"]["lastExit"]["at"]) < datetime.fromisoformat(started)


ONCE = """
apiVersion: rmctl/v1
kind: bundle
metadata: {name: once}
spec:
  pool: default
  jobs:
    - jobName: work
      command: [sh, -c, "mkfifo gate && read -r word <gate"]
      readiness: {exec: [test, -p, gate], periodSeconds: 0.1}
      restartOn: failure
      requirements: {requiredCapacity: 0.1, onRuntimeFailure: avoidSpare}
"""


def test_a_completion_while_the_server_is_down_is_reported_with_its_real_time(stage: Stage) -> None:
    assert stage.fleet.rmctl("apply", "-f", "-", stdin=ONCE).code == 0
    assert stage.fleet.rmctl("wait", "bundle/once", "--for=Ready", "--timeout=60s").code == 0
    job = stage.jobs()["once.primary.work"]
    kill(stage.server)
    gate = stage.fleet.directory / "agents" / job["node"] / "jobs" / "once.primary.work" / "gate"
    gate.write_text("go\n")
    until(lambda: not is_alive(job["pid"]))
    stage.restart_server()
    started = json.loads(stage.fleet.rmctl("server", "status", "-o", "json").out)["startedAt"]
    result = stage.fleet.rmctl(
        "wait", "job/once/primary/work", "--for=jsonpath={.status.phase}=completed", "--timeout=60s"
    )
    assert result.code == 0, result.err
    ended = stage.jobs()["once.primary.work"]
    assert (ended["lastExit"]["code"], ended["restarts"].get("failed", 0), ended["attempt"]) == (0, 0, 1)
    assert datetime.fromisoformat(ended["lastExit"]["at"]) < datetime.fromisoformat(started)


def test_every_start_is_recorded_before_it_is_applied(stage: Stage) -> None:
    effects = json.loads(stage.fleet.rmctl("get", "effects", "-o", "json").out)["items"]
    starts = [effect for effect in effects if effect["kind"] == "StartJob"]
    start_times = {status["startedAt"] for status in stage.jobs().values()}
    assert (len(starts), {effect["state"] for effect in starts}) == (4, {"applied"})
    assert max(effect["createdAt"] for effect in starts) <= max(start_times)
    times = [
        [datetime.fromisoformat(effect[name]) for name in ("createdAt", "startedAt", "completedAt")]
        for effect in starts
    ]
    assert all(created <= began <= completed for created, began, completed in times)


def is_alive(pid: int) -> bool:
    """Whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False
