"""Arrays run each task once, although the server, the agents and the shims are killed."""

from __future__ import annotations

import json
import os
import signal
from collections import Counter
from pathlib import Path
from typing import Any

from tests.support.fleet import Fleet, a_fleet
from tests.support.waiting import until

TASKS = 2000
GATES = (300, 650, 1000, 1350, 1700)
"""Each of these tasks waits for its file, so that something is killed in the middle of a batch."""


def apply(fleet: Fleet, script: str, policy: str = "avoidSpare", **fields: Any) -> None:
    requirements = {"requiredCapacity": 1, "onRuntimeFailure": policy}
    job = {"jobName": "sweep", "command": ["sh", "-c", script], "requirements": requirements, "stopGraceSeconds": 0}
    spec = {"pool": "default", "jobs": [job | fields]}
    document = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "lab"}, "spec": spec}
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(document))
    assert result.code == 0, result.err


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def test_every_task_runs_once_although_the_server_and_the_agents_are_killed(tmp_path: Path) -> None:
    started = tmp_path / "started"
    wait = f"until [ -e {tmp_path}/$RM_TASK_INDEX ]; do sleep 0.02; done"
    script = f"echo $RM_TASK_INDEX >> {started}; case $RM_TASK_INDEX in {'|'.join(map(str, GATES))}) {wait};; esac"
    with a_fleet() as fleet:
        processes = {"server": fleet.server(), **{name: fleet.agent(name, "--capacity", "1") for name in ("n1", "n2")}}
        apply(fleet, script, tasks=TASKS)
        waiting = set(map(str, GATES))
        for victims in (["server"], ["n1"], ["server", "n2"], ["n1", "n2"], ["server", "n1", "n2"]):
            gate = min(until(lambda: waiting.intersection(lines(started))))
            for name in victims:
                processes[name].popen.kill()
                processes[name].popen.wait()
            waiting.remove(gate)
            (tmp_path / gate).touch()
            for name in victims:
                processes[name] = fleet.server() if name == "server" else fleet.restart_agent(name, "--capacity", "1")
        assert fleet.rmctl("wait", "bundle/lab", "--for=completed").code == 0
    assert Counter(lines(started)) == dict.fromkeys(map(str, range(TASKS)), 1)


def test_a_killed_shim_loses_only_its_running_task(tmp_path: Path) -> None:
    started, shim = tmp_path / "started", tmp_path / "shim"
    script = f"echo $RM_TASK_INDEX >> {started}; [ $RM_TASK_INDEX != 4 ] || {{ echo $PPID > {shim}; sleep 1000; }}"
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("n1", "--capacity", "1")
        apply(fleet, script, "drop", tasks=10)
        os.kill(int(until(lambda: lines(shim))[0]), signal.SIGKILL)
        assert fleet.rmctl("wait", "bundle/lab", "--for=completed").code == 8
        tasks = json.loads(fleet.rmctl("tasks", "lab/sweep", "-o", "json").out)["items"]
    failed = [(task["index"], task["result"]) for task in tasks if task["state"] != "completed"]
    assert (failed, len(tasks), sorted(lines(started))) == ([(4, "Lost")], 10, list("0123456789"))
