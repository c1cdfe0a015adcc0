"""Drains with real servers, agents and processes: which jobs move or stay, and how a drain is cancelled."""

from __future__ import annotations

import json
import signal
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from tests.fixtures.processes import fleet_with_server  # noqa: F401
from tests.support.fleet import Fleet
from tests.support.waiting import until

JOBS = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {{name: {name}}}
spec:
  pool: default
{policy}
  jobs:
"""
JOB = """\
    - jobName: j{number}
      command: {command}
      requirements: {{requiredCapacity: 1, onRuntimeFailure: avoidSpare}}
"""


def apply_bundle(fleet: Fleet, name: str, jobs: int, *, command: list[str] | None = None, policy: str = "") -> None:
    text = JOBS.format(name=name, policy=policy)
    text += "".join(JOB.format(number=n, command=json.dumps(command or ["sleep", "1000"])) for n in range(jobs))
    result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=text)
    assert result.code == 0, result.err


def read(fleet: Fleet, *args: str) -> Any:
    result = fleet.rmctl("get", *args, "-o", "json")
    assert result.code == 0, result.err
    return json.loads(result.out)


def nodes_of_jobs(fleet: Fleet) -> dict[str, str | None]:
    return {job["metadata"]["name"]: job["status"].get("node") for job in read(fleet, "jobs")["items"]}


def wait_for(fleet: Fleet, resource: str, path: str, value: str) -> None:
    result = fleet.rmctl("wait", resource, f"--for=jsonpath={path}={value}")
    assert result.code == 0, result.err


@pytest.mark.req("F250", "F258", "F260", "F261", "F262", "F264", "F266", "F267", "F274", "FA28", "S7")
def test_jobs_that_fit_nowhere_are_reported_and_stay_after_the_timeout(fleet: Fleet) -> None:
    """The drain survives a server restart, because all its state is in the database."""
    fleet.agent("a", "--capacity", "8")
    apply_bundle(fleet, "ch", 8)
    fleet.agent("b", "--capacity", "6")
    assert fleet.rmctl("get", "drain/a").code == 3
    assert fleet.rmctl("drain", "a", "--wait=false").out == "drain/a started\n"
    initial = read(fleet, "drain/a")["status"]
    assert initial.get("counts", {}).get("moved", 0) < 6, "the command must not wait for the moves"
    wait_for(fleet, "drain/a", "{.status.counts.moved}", "6")
    wait_for(fleet, "drain/a", "{.status.phase}", "waiting")
    before = read(fleet, "drain/a")["status"]
    stuck = {entry["jobId"]: entry["reason"] for entry in before["jobs"] if entry["status"] == "stuck"}
    assert len(stuck) == 2
    described = fleet.rmctl("describe", "drain/a").out
    for job, reason in stuck.items():
        assert job in described
        assert "1 node has 0 vCPU free, 1 needed" in reason
    assert "ch/primary/j0 migrated" in fleet.rmctl("events", "drain/a").out

    assert fleet.rmctl("server", "stop").code == 0
    fleet.server()
    assert read(fleet, "drain/a")["status"]["endsAt"] == before["endsAt"]
    timed_out = fleet.rmctl("drain", "a", "--timeout", "1s")
    assert timed_out.code == 8
    assert all(job in timed_out.err for job in stuck)
    status = read(fleet, "drain/a")["status"]
    assert (status["phase"], status["counts"]) == ("partial", {"total": 8, "moved": 6, "stuck": 2})
    assert sorted(node or "" for node in nodes_of_jobs(fleet).values()) == ["a"] * 2 + ["b"] * 6
    conditions = {condition["type"]: condition["reason"] for condition in read(fleet, "node/a")["status"]["conditions"]}
    assert conditions["Schedulable"] == "Draining"
    assert read(fleet, "job/ch/primary/j0")["status"]["restarts"]["lastHour"] == 0


def test_concurrent_drains_never_stop_both_replicas_of_a_bundle(fleet: Fleet) -> None:
    fleet.agent("a", "--capacity", "1")
    fleet.agent("b", "--capacity", "1")
    apply_bundle(fleet, "pair", 1, policy="  resiliencePolicy: {sameNode: forbid}")
    fleet.agent("c", "--capacity", "1")
    fleet.agent("d", "--capacity", "1")
    result = fleet.rmctl("drain", "a", "b")
    assert result.code == 0, result.err
    assert set(nodes_of_jobs(fleet).values()) == {"c", "d"}
    gaps = sorted(map(gap, read(fleet, "migrations", "--all")["items"]))
    assert len(gaps) == 2
    assert gaps[0][1] <= gaps[1][0], "the second replica was stopped before the first was running again"


def test_the_last_ready_replica_moves_only_when_forced(fleet: Fleet) -> None:
    fleet.agent("a", "--capacity", "1")
    fleet.agent("b", "--capacity", "1")
    apply_bundle(fleet, "pair", 1, policy="  resiliencePolicy: {sameNode: forbid}")
    fleet.agent("c", "--capacity", "1")
    assert fleet.rmctl("stop", "pair/backup/j0", "--now").code == 0
    wait_for(fleet, "job/pair/backup/j0", "{.status.phase}", "dormant")
    node = nodes_of_jobs(fleet)["pair.primary.j0"]
    assert node is not None
    reason = (
        "would stay: it is the last ready job, and pair/backup/j0 is not ready; use --force to proceed with downtime"
    )
    assert reason in fleet.rmctl("drain", node, "--dry-run").out
    result = fleet.rmctl("drain", node, "--timeout", "1s")
    assert (result.code, "pair/primary/j0" in result.err) == (8, True), result.err
    assert nodes_of_jobs(fleet)["pair.primary.j0"] == node
    forced = fleet.rmctl("migrate", "pair/j0", "--force", "--reason", "the disk fails")
    assert forced.code == 0, forced.err
    assert nodes_of_jobs(fleet)["pair.primary.j0"] not in (None, node)


def gap(migration: dict[str, Any]) -> tuple[str, str]:
    """Return when the old instance was asked to stop, and when the new one was running."""
    started_at = {phase["name"]: phase["startedAt"] for phase in migration["status"]["phases"]}
    return started_at["stoppingSource"], started_at["done"]


@pytest.mark.req("F271", "F272", "S8")
def test_an_uncordon_lists_every_job_and_lets_an_in_flight_move_finish(fleet: Fleet, tmp_path: Path) -> None:
    """Three of six jobs have moved. The fourth blocks in its SIGTERM handler until a file exists, so it is mid-move.

    The five jobs that fit on b move in the order in which their new instances are prepared, which varies.
    """
    go, stopped = tmp_path / "go", tmp_path / "stopped"
    stopped.touch()
    hold = f"while [ $(wc -l < {stopped}) -ge 4 ] && [ ! -e {go} ]; do sleep 0.05; done"
    handler = f"echo $RM_JOB >> {stopped}; {hold}; exit 0"
    script = f"trap '{handler}' TERM; while :; do sleep 0.05; done"
    fleet.agent("a", "--capacity", "6")
    apply_bundle(fleet, "ch", 6, command=["sh", "-c", script])
    fleet.agent("b", "--capacity", "5")
    assert fleet.rmctl("drain", "a", "--wait=false").code == 0
    *moved, moving = until(lambda: stopped.read_text().split(), lambda jobs: len(jobs) == 4)
    wait_for(fleet, f"job/{moving}", "{.status.phase}", "stopping")
    jobs = [f"ch/primary/j{number}" for number in range(5)]
    outcomes = dict.fromkeys(jobs, "stays on a: its move had not started") | dict.fromkeys(
        moved, "has left the node: is running on b"
    )
    outcomes[moving] = "is still moving to b: its move has already started"

    preview = fleet.rmctl("uncordon", "a", "--dry-run")
    assert preview.out.startswith("node/a would be uncordoned\n")
    uncordoned = fleet.rmctl("uncordon", "a")
    assert uncordoned.out.splitlines() == [
        "node/a uncordoned",
        *(f"  {job}  {outcomes[job]}" for job in jobs),
        "  ch/primary/j5  stays on a",
    ]
    assert preview.out.splitlines()[1:] == uncordoned.out.splitlines()[1:]
    assert fleet.rmctl("uncordon", "a").out == "node/a uncordoned\n"
    go.touch()
    wait_for(fleet, f"job/{moving}", "{.status.node}", "b")
    assert fleet.rmctl("wait", f"job/{moving}").code == 0
    apply_bundle(fleet, "new", 2)
    nodes = nodes_of_jobs(fleet)
    expected = ["b" if job in (*moved, moving) else "a" for job in jobs]
    assert [nodes[f"ch.primary.j{number}"] for number in range(6)] == [*expected, "a"]
    assert "a" in {nodes["new.primary.j0"], nodes["new.primary.j1"]}, "the node is still unschedulable"
    ready = next(
        condition for condition in read(fleet, "drain/a")["status"]["conditions"] if condition["type"] == "Ready"
    )
    assert (ready["status"], ready["reason"]) == ("True", "Cancelled")


@pytest.mark.req("F263", "F290", "S7", "S9", "FA7")
def test_a_forced_drain_kills_a_job_that_does_not_stop_and_counts_no_restart(fleet: Fleet) -> None:
    stubborn = ["sh", "-c", 'trap "" TERM; while :; do sleep 0.1; done']
    fleet.agent("a", "--capacity", "1")
    apply_bundle(fleet, "ch", 1, command=stubborn)
    assert fleet.rmctl("drain", "a", "--force").code == 2
    result = fleet.rmctl("drain", "a", "--timeout", "2s", "--force", "--reason", "new kernel")
    assert result.code == 0, result.err
    outage, grace = result.err.splitlines()[:2]
    assert outage == "rmctl: warning: no job in ch/j0 will be running: no other node fits"
    assert grace.startswith("rmctl: warning: ch/primary/j0 may take 30s to stop"), result.err
    assert nodes_of_jobs(fleet) == {"ch.primary.j0": None}
    status = read(fleet, "job/ch/primary/j0")["status"]
    assert (status["phase"], status["restarts"]["lastHour"], status["restarts"]["moved"]) == ("pending", 0, 1)
    assert status["lastExit"]["signal"] == signal.SIGKILL
    assert datetime.fromisoformat(status["lastExit"]["at"]) >= datetime.fromisoformat(
        read(fleet, "drain/a")["status"]["endsAt"]
    ), "the job was killed before the deadline"
    drained = read(fleet, "drain/a")["status"]["jobs"]
    assert [(job["jobId"], job["status"]) for job in drained] == [("ch/primary/j0", "terminated")]

    assert fleet.rmctl("uncordon", "a").code == 0
    assert fleet.rmctl("wait", "job/ch/primary/j0").code == 0
    assert nodes_of_jobs(fleet) == {"ch.primary.j0": "a"}


@pytest.mark.req("F276", "F278", "F338")
def test_an_eviction_lists_the_affected_jobs_and_requires_confirmation(fleet: Fleet) -> None:
    fleet.agent("a", "--capacity", "1")
    apply_bundle(fleet, "ch", 1)
    fleet.agent("b", "--capacity", "1")
    unconfirmed = fleet.rmctl("evict", "a", "--reason", "on fire")
    assert (unconfirmed.code, unconfirmed.err.splitlines()[0]) == (2, "will terminate ch/primary/j0 on a")
    assert nodes_of_jobs(fleet) == {"ch.primary.j0": "a"}
    result = fleet.rmctl("evict", "a", "--reason", "on fire", "--yes")
    assert (result.code, result.out) == (0, "node/a drained\n"), result.err
    wait_for(fleet, "job/ch/primary/j0", "{.status.node}", "b")


@pytest.mark.req("FA47")
def test_a_drain_terminates_a_stopped_but_running_job_without_rescheduling_it(fleet: Fleet) -> None:
    fleet.agent("a", "--capacity", "1")
    apply_bundle(fleet, "ch", 1)
    fleet.agent("b", "--capacity", "1")
    assert fleet.rmctl("stop", "ch/j0").code == 0
    preview = fleet.rmctl("drain", "a", "--dry-run")
    assert "was stopped with `rmctl stop` and will not be restarted elsewhere" in preview.out
    assert fleet.rmctl("drain", "a").code == 0
    assert read(fleet, "job/ch/primary/j0")["status"]["phase"] == "dormant"
    assert [job["status"] for job in read(fleet, "drain/a")["status"]["jobs"]] == ["terminated"]


@pytest.mark.req("S8")
def test_an_uncordon_can_also_abort_a_move_whose_old_instance_still_serves(fleet: Fleet, tmp_path: Path) -> None:
    """The new instance stays unready until a file exists."""
    fleet.agent("a", "--capacity", "1")
    flag = tmp_path / "ready"
    flag.touch()
    text = JOBS.format(name="ch", policy="") + JOB.format(number=0, command='["sleep", "1000"]')
    text += f"      readiness: {{exec: [test, -e, {flag}], periodSeconds: 1}}\n"
    assert fleet.rmctl("apply", "-f", "-", "--wait", stdin=text).code == 0
    before = read(fleet, "job/ch/primary/j0")["status"]
    flag.unlink()
    fleet.agent("b", "--capacity", "1")
    assert fleet.rmctl("drain", "a", "--strategy", "overlap", "--wait=false").code == 0
    wait_for(fleet, "job/ch/primary/j0", "{.status.move.targetNode}", "b")

    assert "; to abort it, run `rmctl migration abort " in fleet.rmctl("uncordon", "a", "--dry-run").out
    uncordoned = fleet.rmctl("uncordon", "a", "--abort-moves")
    assert uncordoned.out.splitlines()[1:] == ["  ch/primary/j0  stays on a: its move to b was aborted"]
    wait_for(fleet, "node/b", "{.status.capacity.vcpu.reserved}", "0.0")
    after = read(fleet, "job/ch/primary/j0")["status"]
    assert (after["node"], after["pid"]) == ("a", before["pid"])
