"""Time limits, dependencies, gangs and reservation holders, on four real agents with four GPUs each."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from typing import Any

import psutil
import pytest

from tests.support.fleet import Fleet, Process, a_fleet
from tests.support.waiting import until

NODES = ("n1", "n2", "n3", "n4")
SLEEP = ["sleep", "1000"]
WHOLE_NODE = {"devices": [{"class": "gpu", "count": 4}]}


class Lab:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.server: Process = fleet.server()
        devices = fleet.directory / "devices.json"
        devices.write_text(json.dumps([{"id": f"gpu-{index}", "class": "gpu"} for index in range(4)]))
        self.flags = {
            name: ("--capacity", "4", "--devices", str(devices), "--address", f"127.0.0.{number}")
            for number, name in enumerate(NODES, 11)
        }
        for name in NODES:
            fleet.agent(name, *self.flags[name])
        self.run("wait", "nodes", *NODES)

    def run(self, *args: str, stdin: str = "", code: int = 0) -> str:
        result = self.fleet.rmctl(*args, stdin=stdin)
        assert result.code == code, result.err
        return result.out + (result.err if code else "")

    def apply(self, name: str, **fields: Any) -> None:
        """Apply a bundle with one entry, `run`."""
        spec = {"jobs": [{"jobName": "run", "stopGraceSeconds": 0, **fields}]}
        bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec}
        self.run("apply", "-f", "-", stdin=json.dumps(bundle))

    def occupy(self, *nodes: str) -> None:
        for node in nodes:
            self.apply(f"on-{node}", command=SLEEP, node=node, requirements=WHOLE_NODE)
        self.run("wait", "bundles", *(f"on-{node}" for node in nodes), "--for=jsonpath={.status.jobs.waiting}=0")

    def jobs(self, bundle: str) -> list[dict[str, Any]]:
        """Return the statuses of the bundle's jobs."""
        listed = json.loads(self.run("get", "jobs", "-l", f"rmctl/bundle={bundle}", "-o", "json"))
        return [job["status"] for job in listed["items"]]

    def await_running(self, bundle: str, attempt: int = 1) -> list[dict[str, Any]]:
        def is_running(jobs: list[dict[str, Any]]) -> bool:
            return bool(jobs) and all((job.get("phase"), job.get("attempt")) == ("running", attempt) for job in jobs)

        return until(lambda: self.jobs(bundle), is_running)

    def await_reasons(self, bundle: str, *reasons: str) -> list[dict[str, Any]]:
        return until(lambda: self.jobs(bundle), lambda jobs: tuple(map(reason_of, jobs)) == reasons)


def reason_of(status: dict[str, Any]) -> str:
    return next((entry["reason"] for entry in status.get("conditions", ()) if entry["type"] == "Ready"), "")


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[Lab]:
    with a_fleet() as fleet:
        yield Lab(fleet)


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    yield shared_lab
    shared_lab.run("delete", *shared_lab.run("get", "bundles", "-o", "name").split())


def test_a_time_limit_is_enforced_while_the_server_and_the_agent_are_down(lab: Lab) -> None:
    lab.apply("limited", command=SLEEP, timeLimitSeconds=2, node="n1")
    (job,) = until(lambda: lab.jobs("limited"), lambda jobs: jobs and (jobs[0].get("pid") or jobs[0].get("verdict")))
    for process in (lab.server, lab.fleet.agents["n1"]):
        process.popen.kill()
        process.popen.wait()
    until(lambda: not psutil.pid_exists(job.get("pid") or -1))
    lab.server = lab.fleet.server()
    lab.fleet.agents["n1"] = lab.fleet.restart_agent("n1", *lab.flags["n1"])
    error = lab.run("wait", "bundle/limited", "--for=completed", code=8)
    assert "(TimeLimit): limited/primary/run: exceeded its time limit of 2s" in error
    assert [job["lastExit"]["cause"] for job in lab.jobs("limited")] == ["timeLimit"]
    until(lambda: lab.run("get", "nodes", "-o", "jsonpath={.items[*].status.phase}").split() == ["running"] * 4)


def test_jobs_applied_after_their_dependency_has_failed_fail_or_run_once(lab: Lab) -> None:
    runs = lab.fleet.directory / "runs"
    lab.apply("a", command=["false"], requirements={"onRuntimeFailure": "drop"})
    lab.run("wait", "bundle/a", "--for=completed", code=8)
    for name, goal in (("b", "completed"), ("c", "ended")):
        lab.apply(name, command=["sh", "-c", f"echo {name} >> {runs}"], after={"a/run": goal})
    assert "(DependencyFailed)" in lab.run("wait", "bundle/b", "--for=completed", code=8)
    assert lab.run("wait", "bundle/c", "--for=completed") == "bundle/c completed\n"
    assert runs.read_text() == "c\n"


def test_of_two_gangs_on_three_free_nodes_one_runs_and_the_other_holds_nothing(lab: Lab) -> None:
    lab.occupy("n4")
    for name in ("first", "second"):
        lab.apply(name, command=SLEEP, gang=True, count=2, requirements=WHOLE_NODE)
    lab.await_running("first")
    assert [job.get("node") for job in lab.await_reasons("second", "NoFit", "WaitingForGang")] == [None, None]
    lab.apply("third", command=SLEEP, requirements=WHOLE_NODE)
    lab.await_running("third")


def test_killing_one_rank_restarts_both_in_place(lab: Lab) -> None:
    starts = lab.fleet.directory / "starts"
    script = f"echo $RM_ATTEMPT $RM_RANK/$PET_NNODES $PET_MASTER_ADDR:$RM_LEADER_PORT >> {starts}; exec sleep 1000"
    requirements = WHOLE_NODE | {"requiredHostPorts": ["29517/tcp"]}
    lab.apply("train", command=["sh", "-c", script], gang=True, count=2, requirements=requirements)
    before = lab.await_running("train")
    until(lambda: starts.exists() and len(starts.read_text().splitlines()) == 2)
    assert "a member of a gang" in lab.run("migrate", "train/run-2", code=3)
    os.kill(before[1]["pid"], signal.SIGKILL)
    after = lab.await_running("train", attempt=2)
    assert [(job["node"], job["restarts"]["failed"]) for job in after] == [
        (before[0]["node"], 0),
        (before[1]["node"], 1),
    ]
    lines = until(lambda: sorted(starts.read_text().splitlines()), lambda lines: len(lines) == 4)
    assert lines == [f"{attempt} {rank}/2 {before[0]['address']}:29517" for attempt in (1, 2) for rank in (0, 1)]


def test_a_reservation_is_booked_around_the_jobs_that_have_started_ahead_of_it(lab: Lab) -> None:
    lab.occupy("n2", "n3", "n4")
    lab.run("reserve", "ddp", "--gpus", "4", "--gang", "2", "--for", "1h", "--holder", "ddp", code=6)
    lab.apply("ddp", command=SLEEP, count=2, requirements=WHOLE_NODE)
    lab.run("delete", "bundle/on-n2")
    lab.run("delete", "bundles", "on-n3", "on-n4")
    jobs = until(lambda: lab.await_running("ddp"), lambda jobs: all(job.get("reservation") for job in jobs))
    assert [(job["node"], job["reservation"]["name"]) for job in jobs] in (
        [("n1", "ddp"), ("n2", "ddp")],
        [("n2", "ddp"), ("n1", "ddp")],
    )
    lab.run("delete", "reservation/ddp")
