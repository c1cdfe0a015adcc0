"""A new user's first steps through the CLI: start a server and a node, then apply, crash and stop a bundle."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fleet import Fleet, a_fleet

TICK = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: tick}
spec:
  pool: default
  jobs:
    - jobName: clock
      command: [sh, -c, "echo begun; exec sleep 1000"]
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
    - jobName: spare
      command: [sleep, "1000"]
      startMode: manual
      requirements: {requiredCapacity: 1, onRuntimeFailure: avoidSpare}
"""
CLOCK = "job/tick/primary/clock"


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as instance:
        assert instance.server().line.startswith("rmctl server ready")
        assert instance.agent("mybox", "--capacity", "4").line.split()[:4] == ["rmctl", "agent", "ready", "mybox"]
        assert instance.rmctl("wait", "node/mybox").code == 0
        yield instance


@pytest.fixture
def tick(fleet: Fleet, tmp_path: Path) -> Iterator[str]:
    """The manifest path of a running bundle, which is deleted on teardown."""
    path = tmp_path / "tick.yaml"
    path.write_text(TICK, encoding="utf-8")
    result = fleet.rmctl("apply", "-f", str(path), "--wait")
    assert (result.code, result.out) == (0, "bundle/tick created\n"), result.err
    yield str(path)
    deleted = fleet.rmctl("delete", "bundle/tick", "--ignore-not-found")
    assert deleted.code == 0, deleted.err


def test_a_healthy_server_logs_only_node_connections(fleet: Fleet, tick: str) -> None:
    """The server's log may share a terminal with the user's commands."""
    lines = (fleet.directory / "server.log").read_text(encoding="utf-8").splitlines()
    assert [json.loads(line)["event"] for line in lines] == ["node connected"]


@pytest.mark.req("S20")
def test_an_applied_bundle_runs_and_reapplying_it_is_a_no_op(fleet: Fleet, tick: str) -> None:
    again = fleet.rmctl("apply", "-f", tick)
    assert (again.code, again.out) == (0, "bundle/tick unchanged\n")
    assert fleet.rmctl("logs", "tick/clock").out == "begun\n"
    table = fleet.rmctl("get", "resources", "--no-headers").out.splitlines()
    assert [line.split()[:3] for line in table] == [
        ["pool/default", "True", "HasCapacity"],
        ["node/mybox", "True", "Connected"],
        ["bundle/tick", "True", "AllRunning"],
        [CLOCK, "True", "Running"],
        ["job/tick/primary/spare", "True", "Dormant"],
    ]


def test_a_killed_job_restarts_and_records_the_signal(fleet: Fleet, tick: str) -> None:
    pid = fleet.rmctl("get", CLOCK, "-o", "jsonpath={.status.pid}").out.strip()
    assert fleet.rmctl("stop", "tick/primary/spare").code == 0
    os.kill(int(pid), signal.SIGKILL)
    assert fleet.rmctl("wait", CLOCK, "--for=jsonpath={.status.attempt}=2").code == 0
    assert fleet.rmctl("wait", CLOCK).code == 0
    assert fleet.rmctl("get", CLOCK, "-o", "jsonpath={.status.pid}").out.strip() != pid
    events = fleet.rmctl("events", "--for", CLOCK).out
    assert "SIGKILL" in events
    described = fleet.rmctl("describe", CLOCK).out
    assert described.startswith(f"{CLOCK} is running on mybox, ready for ")
    assert "StartJob  applied" in described


def test_a_manual_job_starts_and_stops_on_demand(fleet: Fleet, tick: str) -> None:
    spare = "job/tick/primary/spare"
    assert fleet.rmctl("start", "tick/primary/spare").out == f"{spare} started\n"
    assert fleet.rmctl("wait", spare, "--for=jsonpath={.status.phase}=running").code == 0
    assert fleet.rmctl("stop", "tick/primary/spare", "--now").out == f"{spare} is stopping\n"
    assert fleet.rmctl("wait", spare, "--for=jsonpath={.status.phase}=dormant").code == 0


def test_why_shows_the_history_and_placement_of_a_running_job(fleet: Fleet, tick: str) -> None:
    output = fleet.rmctl("why", "tick/clock").out
    timeline = output.partition("Startup timeline\n")[2].partition("\nWhy this node\n")[0].splitlines()
    entries = [line.split(maxsplit=1)[1] for line in timeline]
    assert entries[1].startswith("assigned to mybox (out of 1 node), tier local")
    assert [entry.partition(" ")[0] for entry in entries[2:]] == ["StartJob", "applied", "ready"]
    assert "generation" in entries[0]
    assert "mybox  chosen  the only node that fits" in output.partition("Why this node\n")[2]


def test_a_manual_restart_starts_a_new_process_and_is_not_counted(fleet: Fleet, tick: str) -> None:
    before = fleet.rmctl("get", CLOCK, "-o", "jsonpath={.status.pid}").out
    result = fleet.rmctl("restart", "bundle/tick")
    assert (result.code, result.out) == (0, "bundle/tick restarted\n")
    pid, restarts = fleet.rmctl("get", CLOCK, "-o", "jsonpath={.status.pid} {.status.restarts.lastHour}").out.split()
    assert (pid != before.strip(), restarts) == (True, "0")


def test_an_unschedulable_job_waits_and_reports_why(fleet: Fleet) -> None:
    big = TICK.replace("tick", "big").replace("requiredCapacity: 0.5", "requiredCapacity: 6")
    plan = fleet.rmctl("plan", "-f", "-", stdin=big)
    assert plan.code == 6
    assert "job/big/primary/clock  pending" in plan.out
    assert fleet.rmctl("apply", "-f", "-", stdin=big).code == 0
    job = "job/big/primary/clock"
    fleet.await_creation(job)
    assert fleet.rmctl("wait", job, "--for=condition=Unschedulable").code == 0
    why = fleet.rmctl("why", job).out
    described = fleet.rmctl("describe", job).out
    assert why.splitlines()[0] == described.splitlines()[0]
    assert why.startswith(f"{job} is waiting for a node: no node fits: 1 node")
    assert fleet.rmctl("delete", "bundle", "big").out == "bundle/big deleted\n"


def test_a_plan_shows_unchanged_restarted_and_unschedulable_jobs(fleet: Fleet, tick: str) -> None:
    done = TICK.replace("startMode: manual", "restartOn: failure").replace('[sleep, "1000"]', '["true"]')
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=done).code == 0
    assert fleet.rmctl("wait", "job/tick/primary/spare", "--for=jsonpath={.status.phase}=completed").code == 0

    def planned(manifest: str, count: int = 2) -> list[list[str]]:
        return [line.split() for line in fleet.rmctl("plan", "-f", "-", stdin=manifest).out.splitlines()[-count:]]

    completed = ["job/tick/primary/spare", "completed", "unchanged"]
    assert planned(done) == [[CLOCK, "on", "mybox", "unchanged"], completed]
    larger = done.replace("requiredCapacity: 0.5", "requiredCapacity: 3.9")
    *jobs, downtime = planned(larger, 3)
    assert jobs == [[CLOCK, "→", "mybox", "restarts,", "tier", "local"], completed]
    assert " ".join(downtime).startswith("downtime: tick/clock has no ready job for about ")
    assert fleet.rmctl("plan", "-f", "-", stdin=larger.replace("3.9", "4.5")).code == 6


def test_nothing_more_is_placed_on_a_cordoned_node(fleet: Fleet) -> None:
    assert fleet.rmctl("cordon", "mybox", "--reason", "disk").out == "node/mybox cordoned\n"
    assert fleet.rmctl("wait", "node/mybox", "--for=condition=Schedulable=False").code == 0
    assert fleet.rmctl("get", "node/mybox", "--no-headers").out.rstrip().endswith("cordoned (disk)")
    assert fleet.rmctl("uncordon", "mybox").code == 0
    assert fleet.rmctl("wait", "node/mybox", "--for=condition=Schedulable").code == 0


@pytest.mark.req("S5", "B10", "B49", "B52", "B64", "B71", "B72")
@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ("avoidSpare", "restrat", '9:45: spec.jobs[0].requirements.onRuntimeFailure: "restrat" is not one of'),
        ("spec:", "spec:\n  replica: 2", "5:3: unknown field spec.replica"),
        ("pool: default", "pool: defualt", '5:3: spec.pool: pool "defualt" not found'),
        (
            "requiredCapacity: 0.5",
            "requiredCapacity: 0",
            "9:22: spec.jobs[0].requirements.requiredCapacity: must be > 0",
        ),
        (
            "requiredCapacity: 0.5",
            "requiredCapacity: .nan",
            "9:40: spec.jobs[0].requirements.requiredCapacity: NaN cannot be represented in JSON",
        ),
        ("kind: bundle", "kind: bundel", '2:1: kind: unknown kind "bundel" (did you mean bundle?)'),
        ("name: tick", "name: Tick_1", "3:12: metadata.name: expected lower-case letters"),
        ("jobName: spare", "jobName: clock", "6:3: spec.jobs"),
        ("metadata:", "spec: {}\nmetadata:", '5:1: spec: duplicate key "spec"'),
    ],
)
def test_an_invalid_file_is_rejected_with_its_line_number_and_not_stored(
    fleet: Fleet, tmp_path: Path, old: str, new: str, line: str
) -> None:
    path = tmp_path / "bad.yaml"
    path.write_text(TICK.replace(old, new, 1), encoding="utf-8")
    result = fleet.rmctl("apply", "-f", str(path))
    assert (result.code, result.out) == (2, "")
    assert result.err.startswith(f"rmctl: error: {tmp_path}/bad.yaml:{line}"), result.err
    assert fleet.rmctl("get", "bundles").err == "no bundles in project default\n"


@pytest.mark.req("S5")
def test_one_invalid_document_rejects_the_whole_file(fleet: Fleet) -> None:
    two = f"{TICK}---\nkind: pool\napiVersion: rmctl/v1\nmetadata: {{name: x}}\nspec: {{tiers: []}}\n"
    result = fleet.rmctl("apply", "-f", "-", stdin=two)
    assert (result.code, result.err.splitlines()[0]) == (
        2,
        "rmctl: error: stdin:18:8: spec.tiers: length must be at least 1",
    )
    assert fleet.rmctl("get", "bundles").err == "no bundles in project default\n"


@pytest.mark.req("S20", "B91")
def test_each_outcome_has_its_exit_code(fleet: Fleet, tick: str) -> None:
    codes = {
        " ".join(args): fleet.rmctl(*args).code
        for args in (
            ("get", "bundle/tick"),
            ("get", "bundle/nosuch"),
            ("get", "nosuchkind"),
            ("wait", "bundle/tick", "--for=condition=Stalled", "--timeout=10ms"),
            ("get", "pools", "--server", f"unix:{fleet.directory}/none.sock"),
            ("delete", "job/tick/primary/clock"),
            ("delete", "pool/default"),
            ("server",),
        )
    }
    assert list(codes.values()) == [0, 3, 2, 7, 4, 3, 3, 5], codes


@pytest.mark.req("S20", "B111")
def test_a_second_server_reports_the_pid_of_the_first(fleet: Fleet) -> None:
    pid = json.loads(fleet.rmctl("server", "status", "-o", "json").out)["pid"]
    result = fleet.rmctl("server")
    assert (result.code, f"pid {pid}" in result.err) == (5, True)
