"""Arrays with a real server, real agents and the CLI."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import psutil
import pytest

from tests.support import postgres
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cli_runs import CliResult
from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.sampling import WHOLE
from tests.support.waiting import until

NODES = ("n1", "n2")
TASKS = 2000 if WHOLE else 400
GATES = tuple(str(TASKS * fortieths // 40) for fortieths in (6, 13, 20, 27, 34))
"""Each of these tasks waits for its file, so that something is killed in the middle of a batch."""


class Lab:
    """A server and two agents, each with capacity for two tasks."""

    def __init__(self, fleet: Fleet, *server_flags: str) -> None:
        self.fleet, self._flags = fleet, server_flags
        self.server = fleet.server(*server_flags)
        self.agents = {name: fleet.agent(name, "--capacity", "2") for name in NODES}

    def rmctl(self, command: str, *, code: int = 0, stdin: str = "") -> CliResult:
        result = self.fleet.rmctl(*command.split(), stdin=stdin)
        assert result.code == code, result
        return result

    def submit(self, name: str, script: str, verb: str = "apply", **entry: Any) -> CliResult:
        job = a_job_entry("sweep", command=["sh", "-c", script], stopGraceSeconds=0, **entry)
        job["requirements"]["requiredCapacity"] = 1
        spec = a_bundle(job, pool="default")
        manifest = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}
        return self.rmctl(f"{verb} -f -", stdin=json.dumps(manifest))

    def get(self, path: str) -> httpx2.Response:
        with httpx2.Client(transport=httpx2.HTTPTransport(uds=str(self.fleet.directory / "rmctl.sock"))) as client:
            return client.get(f"http://localhost{path}")

    def tasks(self, name: str, query: str = "") -> Any:
        return self.get(f"/apis/rmctl/v1/jobs/{name}.primary.sweep/tasks?{query}").json()

    def kill(self, *names: str) -> None:
        for name in names:
            kill(self.agents.get(name, self.server))

    def restart(self, *names: str) -> None:
        if "server" in names:
            self.server = self.fleet.server(*self._flags)
        for name in self.agents.keys() & names:
            self.agents[name] = self.fleet.restart_agent(name, "--capacity", "2")


def kill(process: Process) -> None:
    process.popen.kill()
    process.popen.wait()


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


@pytest.fixture(scope="module", params=["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres"))])
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    with a_fleet() as fleet:
        yield Lab(fleet, *(("--store", postgres.shared().create()) if request.param == "postgres" else ()))


def test_a_million_tasks_are_one_job_with_a_row_and_an_allocation_per_slot(lab: Lab) -> None:
    planned = lab.submit("huge", "exec sleep 99", "plan", tasks=1_000_000, count=2)
    assert "1000000 tasks to run, 2 at a time" in planned.out
    lab.submit("huge", "echo started $RM_TASK_INDEX; exec sleep 99", tasks=1_000_000, count=2)
    lab.rmctl("wait job/huge/primary/sweep --for=Ready")
    page = until(lambda: lab.tasks("huge", "limit=3"), lambda page: page["counts"]["running"] == 2)
    assert [task["state"] for task in page["items"]] == ["running", "running", "pending"]
    last = lab.tasks("huge", "continue=999999")
    assert ([task["index"] for task in last["items"]], last["metadata"]) == ([999_999], {})
    (job,) = json.loads(lab.rmctl("get jobs -o json").out)["items"]
    assert job["status"]["tasks"]["slots"] == 2
    assert until(lambda: lab.rmctl("logs huge --task 1").out) == "started 1\n"
    lab.rmctl("delete bundle/huge")
    lab.rmctl("audit capacity")


def test_restart_failed_runs_only_the_failed_task_with_the_corrected_spec(lab: Lab, tmp_path: Path) -> None:
    starts = tmp_path / "starts"
    script = f"echo $RM_TASK_INDEX >> {starts}; echo attempt $RM_ATTEMPT of $RM_TASK_INDEX"
    tasks = {"total": 10, "retries": 1}
    lab.submit("fix", f"{script}; test $RM_TASK_INDEX != 4", tasks=tasks)
    lab.rmctl("wait bundle/fix --for=completed", code=8)
    assert Counter(map(int, lines(starts))) == Counter([*range(10), 4])
    listed = lab.rmctl("tasks fix --failed")
    header, row = (line.split() for line in listed.out.splitlines())
    assert (header[0], row[:3], row[-2:]) == ("INDEX", ["4", "failed", "2"], ["exit", "1"])
    assert listed.err == "9 completed, 1 failed\n"
    assert lab.rmctl("logs fix --failed").out == "[task 4] attempt 2 of 4\n"
    assert lab.rmctl("logs fix --task 4 --attempt 1").out == "attempt 1 of 4\n"
    assert lab.rmctl("logs fix --task 7 -f").out == "attempt 1 of 7\n"
    why = lab.fleet.rmctl("why", "job/fix/primary/sweep").out
    assert all(text in why for text in ("1 of 10 tasks failed", "attempt 2 of 4", "--failed")), why

    lab.submit("fix", script, tasks=tasks)
    assert "--failed" in lab.rmctl("restart fix/sweep", code=2).err
    lab.rmctl("restart bundle/fix --failed")
    lab.rmctl("wait bundle/fix --for=completed")
    assert lines(starts)[11:] == ["4"]
    lab.rmctl("delete bundle/fix")


def test_a_killed_shim_loses_only_the_task_that_it_was_running(lab: Lab, tmp_path: Path) -> None:
    starts, shim = tmp_path / "starts", tmp_path / "shim"
    script = f"echo $RM_TASK_INDEX >> {starts}; test $RM_TASK_INDEX != 3 || {{ echo $PPID > {shim}; exec sleep 99; }}"
    lab.submit("lossy", script, tasks=10, requirements={"onRuntimeFailure": "drop"})
    psutil.Process(int(until(lambda: lines(shim))[0])).kill()
    lab.rmctl("wait bundle/lossy --for=completed", code=8)
    assert [task["result"] for task in lab.tasks("lossy")["items"]] == [*["exit 0"] * 3, "Lost", *["exit 0"] * 6]
    assert sorted(lines(starts)) == list("0123456789")
    lab.rmctl("delete bundle/lossy")


def test_every_task_runs_once_although_the_server_and_the_agents_are_killed(lab: Lab, tmp_path: Path) -> None:
    starts = tmp_path / "starts"
    wait = f"until [ -e {tmp_path}/$RM_TASK_INDEX ]; do sleep 0.02; done"
    script = f"echo $RM_TASK_INDEX >> {starts}; case $RM_TASK_INDEX in {'|'.join(GATES)}) {wait};; esac"
    lab.submit("many", script, tasks=TASKS)
    waiting = set(GATES)
    for names in (("server",), ("n1",), ("server", "n2"), NODES, ("server", *NODES)):
        gate = min(until(lambda: waiting.intersection(lines(starts))))
        lab.kill(*names)
        waiting.remove(gate)
        (tmp_path / gate).touch()
        lab.restart(*names)
    lab.rmctl("wait bundle/many --for=completed")
    assert sorted(map(int, lines(starts))) == list(range(TASKS))
    lab.rmctl("delete bundle/many")
    lab.rmctl("audit capacity")
