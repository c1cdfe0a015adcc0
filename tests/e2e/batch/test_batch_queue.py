"""Backfill and fair share with real processes, on four nodes with four GPUs each."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import httpx2
import pytest

from tests.support import postgres
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fleet import Fleet, a_fleet
from tests.support.servers import some_servers
from tests.support.waiting import until

NODES = ("n1", "n2", "n3", "n4")
GPUS = json.dumps([{"id": f"GPU-{index}", "class": "gpu"} for index in range(4)])


class Lab:
    """Each job runs until the test creates its gate file, or the file `all`."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.fleet = fleet
        self.gates = fleet.directory / name
        self.gates.mkdir()

    def run(self, *args: str, stdin: str = "") -> str:
        result = self.fleet.rmctl(*args, stdin=stdin)
        assert result.code == 0, result.err
        return result.out

    def apply(self, kind: str, name: str, spec: dict[str, Any], *flags: str) -> None:
        document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.run("apply", "-f", "-", *flags, stdin=json.dumps(document))

    def enable_queue(self) -> None:
        pool = until(lambda: self.fleet.rmctl("get", "pool/default", "-o", "json").out)
        queue = {"backfill": True, "fairShare": True, "projects": {"vision": {"weight": 3}}}
        self.apply("pool", "default", a_pool(tiers=json.loads(pool)["spec"]["tiers"], queue=queue))

    def submit(self, name: str, gpus: int, priority: int = 0, project: str = "default", **fields: Any) -> None:
        gate = f"until [ -e {self.gates}/{name}-$RM_MEMBER -o -e {self.gates}/all ]; do sleep 0.2; done"
        requirements = {"requiredCapacity": 0.1, "devices": [{"class": "gpu", "count": gpus}] if gpus else []}
        fields = {"command": ["sh", "-c", gate], "stopGraceSeconds": 0, "runToCompletion": True, **fields}
        entry = a_job_entry("j", requirements=requirements, **fields)
        self.apply("bundle", name, a_bundle(entry, pool="default", priority=priority), "-p", project)

    def finish(self, *jobs: dict[str, Any]) -> None:
        for job in jobs:
            (self.gates / f"{job['spec']['bundle']}-{job['spec'].get('member', 1)}").touch()

    def items(self, kind: str) -> list[dict[str, Any]]:
        return json.loads(self.run("get", kind, "-A", "-o", "json"))["items"]

    def wait_for(self, **reasons: dict[str, int]) -> dict[str, list[dict[str, Any]]]:
        """Wait until each named bundle has these numbers of jobs per Ready reason, and return the jobs by bundle."""

        def read() -> dict[str, list[dict[str, Any]]]:
            jobs = self.items("jobs")
            return {name: [job for job in jobs if job["spec"]["bundle"] == name] for name in reasons}

        return until(read, lambda jobs: {name: Counter(map(reason, jobs[name])) for name in jobs} == reasons)


def reason(item: dict[str, Any]) -> str:
    return next((entry["reason"] for entry in item["status"].get("conditions", ()) if entry["type"] == "Ready"), "")


def nominated(item: dict[str, Any]) -> list[str]:
    return [held["node"] for held in item["status"].get("queue", {}).get("nomination", {}).get("nodes", ())]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        devices = fleet.directory / "devices.json"
        devices.write_text(GPUS)
        for name in NODES:
            fleet.agent(name, "--capacity", "8", "--devices", str(devices))
        assert fleet.rmctl("wait", *(f"node/{name}" for name in NODES)).code == 0
        yield fleet


@pytest.fixture
def lab(fleet: Fleet, request: pytest.FixtureRequest) -> Iterator[Lab]:
    lab = Lab(fleet, request.node.name)
    lab.enable_queue()
    yield lab
    (lab.gates / "all").touch()
    for item in (*lab.items("bundles"), *lab.items("reservations")):
        lab.run("delete", f"{item['kind']}/{item['metadata']['name']}", "-p", item["metadata"]["namespace"])
    until(lambda: not lab.items("jobs"))


def test_only_jobs_that_end_in_time_use_the_capacity_held_for_a_large_job(lab: Lab) -> None:
    for node in NODES:
        lab.submit(node, 2, node=node, timeLimitSeconds=1000)
    lab.submit("large", 4)
    for name, gpus, limit in (("long", 1, 2000), ("short", 1, 200), ("cpu", 0, None)):
        lab.submit(name, gpus, node="n1", **({"timeLimitSeconds": limit} if limit else {}))
    running, queued = {"Running": 1}, {"Queued": 1}
    jobs = lab.wait_for(n1=running, large=queued, long=queued, short=running, cpu=running)
    assert nominated(jobs["large"][0]) == ["n1"]
    assert "is queued: 1 of 2; 4 gpu on n1 are held for it; expected start by " in lab.run("why", "job/large/primary/j")
    pools = ["default", "0.6", "of", "32", "2%", "9", "of", "16", "56%", "4", "2", "2", "0", "gpu", "56%"]
    until(lambda: lab.run("top", "pools", "--no-headers").split() == pools)
    with lab.fleet.opened() as url, httpx2.Client(follow_redirects=True, trust_env=False) as browser:
        page = browser.get(url, headers={"Accept": "text/html"}).text
    for text in ("6 jobs are running on 4 nodes, and 2 are queued.", "GPUs claimed", "Shares by project"):
        assert text in page
    lab.finish(*jobs["short"], *jobs["n1"])
    jobs = lab.wait_for(large=running, long=queued, cpu=running)
    assert jobs["large"][0]["status"]["node"] == "n1"


def test_a_large_job_overtakes_a_sweep_and_the_lowest_priority_starts_last(lab: Lab) -> None:
    lab.submit("sweep", 1, count=28)
    sweep = lab.wait_for(sweep={"Running": 16, "Queued": 12})["sweep"]
    lab.submit("low", 1, priority=-1000)
    assert lab.fleet.rmctl("reserve", "big", "--gpus", "4", "--for", "1h", "--holder", "big").code == 6
    lab.submit("big", 4, priority=1000)
    (node,) = nominated(until(lambda: lab.items("reservations")[0], lambda big: big["status"].get("priority") == 1000))
    last = {job["status"]["node"]: job for job in sweep if reason(job) == "Running"}
    lab.finish(*(job for job in sweep if reason(job) == "Running" and job not in last.values()))
    lab.wait_for(sweep={"Completed": 12, "Running": 13, "Queued": 3})
    lab.finish(last[node])
    jobs = lab.wait_for(big={"Running": 1}, sweep={"Completed": 13, "Running": 12, "Queued": 3}, low={"Queued": 1})
    assert jobs["big"][0]["status"]["reservation"]["name"] == "big"
    (lab.gates / "all").touch()
    jobs = lab.wait_for(sweep={"Completed": 28}, low={"Completed": 1})
    assert int(jobs["low"][0]["status"]["decision"]) > max(int(job["status"]["decision"]) for job in jobs["sweep"])


def test_arrays_settle_at_their_projects_weights_without_losing_a_task(lab: Lab) -> None:
    lab.submit("first", 1, project="nlp", tasks=10_000, command=["sleep", "0.5"])
    until(lambda: lab.items("jobs"), lambda jobs: jobs and jobs[0]["status"].get("tasks", {}).get("slots") == 16)
    lab.submit("second", 1, project="vision", tasks=10_000, command=["sleep", "0.5"])

    def shares() -> dict[str, tuple[str, str]]:
        rows = map(str.split, lab.run("top", "projects", "--no-headers").splitlines())
        return {row[0]: (row[2], row[4]) for row in rows}

    until(shares, lambda rows: rows == {"nlp": ("25%", "4"), "vision": ("25%", "12")})
    completed = json.loads(lab.run("tasks", "first/j", "-p", "nlp", "-o", "json"))["items"]
    assert {task["attempt"] for task in completed if task["state"] != "pending"} == {1}
    assert {task["state"] for task in completed} <= {"completed", "running", "pending"}


def test_servers_that_share_a_database_agree_on_the_queue() -> None:
    with some_servers(postgres.shared().create(), "ab") as servers:
        servers.start("a")
        devices = servers.first.directory / "devices.json"
        devices.write_text(GPUS)
        servers.first.agent("n1", "--capacity", "8", "--devices", str(devices))
        a, b = (Lab(fleet, "gates") for fleet in servers.fleets.values())
        a.enable_queue()
        a.submit("running", 2, project="nlp")
        a.submit("large", 4, project="nlp")
        a.submit("old", 1, project="nlp")
        servers.start("b")
        b.submit("young", 1, project="vision")
        queued = {"Queued": 1}
        jobs = b.wait_for(running={"Running": 1}, large=queued, old=queued, young=queued)

        def positions(lab: Lab) -> list[str]:
            names = (("young", "vision"), ("large", "nlp"), ("old", "nlp"))
            reports = (lab.run("why", f"job/{name}/primary/j", "-p", project) for name, project in names)
            return [report.partition("is queued: ")[2].partition(";")[0] for report in reports]

        for lab in (a, b):
            until(partial(positions, lab), lambda found: found == ["2 of 3", "1 of 3", "3 of 3"])
        a.finish(*jobs["running"])
        b.wait_for(large={"Running": 1}, old=queued, young=queued)
        assert servers.errors() == []
