"""Evictions, rebalance recommendations, drain manifests and protection, with a real server, agents and shims."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from tests.support.fleet import a_fleet
from tests.support.waiting import until

WAIT = "while :; do sleep 0.05; done"
WARNING = {"signal": "USR1", "seconds": 3000}
RUN = {"timeLimitSeconds": 36000, "requeue": True}
NODES = ("n1", "n2")


@pytest.fixture(scope="module")
def cluster():
    with a_fleet() as fleet:
        links = fleet.directory / "bin"
        fleet.environment["PATH"] = f"{links}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        run(fleet, "slurm-links", str(links))
        fleet.server()
        for node in NODES:
            fleet.agent(node, "--capacity", "4")
        run(fleet, "wait", "node/n1", "node/n2")
        yield fleet


@pytest.fixture
def fleet(cluster, tmp_path):
    """Jobs start on n1, until the test uncordons n2."""
    cluster.cwd = tmp_path
    run(cluster, "cordon", "n2")
    yield cluster
    run(cluster, "uncordon", *NODES)
    if bundles := run(cluster, "get", "bundles", "-o", "name").split():
        run(cluster, "delete", *bundles)


def run(fleet, *args, stdin="", code=0):
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == code, result.err
    return result.out + (result.err if code else "")


def manifest(kind, name, **spec):
    return json.dumps({"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


def apply(fleet, name, *entries):
    return run(fleet, "apply", "-f", "-", stdin=manifest("bundle", name, jobs=entries))


def script(log, saving="true"):
    traps = f"trap 'echo warned >> {log}' USR1; trap '{saving}; echo saved >> {log}; exit 0' TERM"
    return f"{traps}; echo started >> {log}; {WAIT}"


def entry(name, text=WAIT, **fields):
    return {"jobName": name, "command": ["sh", "-c", text], **fields}


def lines(path, count):
    return until(lambda: path.read_text().split() if path.exists() else [], lambda found: len(found) >= count)


def status(fleet, name):
    return json.loads(run(fleet, "get", name, "-o", "json"))["status"]


def is_ready(job):
    return any((each["type"], each["reason"]) == ("Ready", "Running") for each in job.get("conditions", ()))


def process(fleet, job):
    found = until(lambda: status(fleet, f"job/{job}"), is_ready)
    return found["node"], found["pid"]


def test_a_notice_warns_a_job_a_task_and_a_batch_script_and_evict_ends_the_wait(fleet, tmp_path):
    logs = job, task, batch = [tmp_path / name for name in ("job", "task", "batch")]
    fields = {"warning": WARNING, **RUN}
    apply(fleet, "lab", entry("job", script(job), **fields), entry("task", script(task), tasks=1, **fields))
    options = ("--time=600", "--signal=B:USR1@3000", "--requeue")
    run(fleet, "sbatch", *options, "/dev/stdin", stdin=f"#!/bin/bash\n{script(batch)}\n")
    assert [lines(log, 1) for log in logs] == [["started"]] * 3
    run(fleet, "uncordon", "n2")
    run(fleet, "interrupt", "n1", "--deadline", "30m")
    assert [lines(log, 2) for log in logs] == [["started", "warned"]] * 3
    run(fleet, "evict", "n1", "--reason", "fire", "--yes")
    assert [lines(log, 4) for log in logs] == [["started", "warned", "saved", "started"]] * 3


def test_a_notice_on_one_node_warns_every_rank_once(fleet, tmp_path):
    run(fleet, "uncordon", "n2")
    ranks = {"gang": True, "count": 2, "requirements": {"requiredCapacity": 3}, "stopGraceSeconds": 5}
    apply(fleet, "gang", entry("train", script(f"{tmp_path}/$RM_RANK"), warning=WARNING, **ranks, **RUN))
    logs = [tmp_path / "0", tmp_path / "1"]
    assert [lines(log, 1) for log in logs] == [["started"]] * 2
    run(fleet, "interrupt", "n1", "--deadline", "33s")
    assert [lines(log, 3) for log in logs] == [["started", "warned", "saved"]] * 2


@pytest.mark.parametrize("seconds", [6, pytest.param(15, marks=pytest.mark.night)])
def test_evict_sends_the_warning_with_sigterm_and_allows_the_grace_period(fleet, tmp_path, seconds):
    log = tmp_path / "log"
    saving = f"[ $RM_ATTEMPT = 2 ] || sleep {seconds}"
    apply(fleet, "slow", entry("train", script(log, saving), warning=WARNING, stopGraceSeconds=60, **RUN))
    lines(log, 1)
    run(fleet, "uncordon", "n2")
    run(fleet, "evict", "n1", "--reason", "fire", "--yes")
    assert lines(log, 4) == ["started", "warned", "saved", "started"]


@pytest.mark.night
@pytest.mark.parametrize("tasks", [{}, {"tasks": 1}], ids=["job", "task"])
@pytest.mark.parametrize("command", ["stop --now hasty", "cancel hasty", "delete bundle/hasty"])
def test_an_operators_stop_does_not_wait_for_a_warning_that_has_been_sent(fleet, tmp_path, command, tasks):
    log = tmp_path / "log"
    apply(fleet, "hasty", entry("run", script(log), warning=WARNING, **RUN, **tasks))
    lines(log, 1)
    run(fleet, "interrupt", "n1", "--deadline", "30m")
    lines(log, 2)
    run(fleet, *command.split())
    assert lines(log, 3) == ["started", "warned", "saved"]


@pytest.mark.night
def test_a_recommendation_moves_only_the_plain_service_and_a_notice_evicts_the_others(fleet):
    apply(fleet, "mixed", entry("train", **RUN), entry("tv"), entry("web"))
    before = [process(fleet, job) for job in ("mixed/train", "mixed/tv")]
    run(fleet, "protect", "job/mixed/tv", "--for", "2h")
    run(fleet, "uncordon", "n2")
    run(fleet, "interrupt", "n1", "--kind", "rebalance", "--deadline", "34s")
    until(lambda: status(fleet, "interruption/n1").get("drain"))
    until(lambda: status(fleet, "drain/n1").get("phase") == "partial")
    until(lambda: process(fleet, "mixed/web")[0] == "n2")
    assert [process(fleet, job) for job in ("mixed/train", "mixed/tv")] == before
    run(fleet, "interrupt", "n1", "--deadline", "30s")
    until(lambda: [process(fleet, job)[0] for job in ("mixed/train", "mixed/tv")] == ["n2", "n2"])


def test_a_named_drain_empties_its_node_again_after_an_uncordon(fleet, tmp_path):
    (drain := tmp_path / "drain.json").write_text(manifest("drain", "n1", node="n1", whenEmpty="keep"))
    assert run(fleet, "apply", "-f", str(drain), "--wait").startswith("drain/n1 created")
    assert run(fleet, "apply", "-f", str(drain)) == "drain/n1 unchanged\n"
    run(fleet, "uncordon", "n1")
    apply(fleet, "books", entry("invoice"))
    assert process(fleet, "books/invoice")[0] == "n1"
    run(fleet, "restart", "books/invoice")
    assert 'unknown kind "books" (did you mean webhooks?)' in run(fleet, "restart", "books/other", code=2)
    run(fleet, "uncordon", "n2")

    assert "a drain in a directory needs spec.startAt" in run(fleet, "apply", "-f", str(tmp_path), code=2)
    assert "drain/n1" in fleet.rmctl("plan", "-f", str(drain)).out
    assert run(fleet, "apply", "-f", str(drain), "--wait").startswith("drain/n1 created")
    assert process(fleet, "books/invoice")[0] == "n2"


def test_a_drain_whose_time_is_over_moves_nothing(fleet, tmp_path):
    apply(fleet, "stays", entry("web"))
    before = process(fleet, "stays/web")
    window = {"startAt": "2020-01-01T09:00:00Z", "endAt": "2020-01-01T12:00:00Z", "whenEmpty": "keep"}
    (tmp_path / "drain.json").write_text(manifest("drain", "n1", node="n1", **window))
    (tmp_path / "gone.json").write_text(manifest("drain", "gone", node="gone", startAt=window["startAt"]))
    (tmp_path / "other.json").write_text(manifest("bundle", "other", jobs=[entry("web")]))
    run(fleet, "apply", "-f", str(tmp_path))
    assert "did nothing: its time ended at" in run(fleet, "wait", "drain/n1", code=8)
    assert (process(fleet, "other/web")[0], process(fleet, "stays/web")) == ("n1", before)


def test_a_protected_job_outlasts_a_lower_count_and_a_rename(fleet):
    apply(fleet, "pr", entry("enc", count=2))
    before = process(fleet, "pr/enc-2")
    run(fleet, "protect", "job/pr/enc-2", "--for", "2h")
    assert "protected" not in fleet.rmctl("scale", "pr/enc", "1").err
    until(lambda: status(fleet, "bundle/pr").get("surplus") == ["pr/primary/enc-2"])
    apply(fleet, "pr", entry("new"))
    until(lambda: "that job is protected until" in fleet.rmctl("why", "job/pr/new").out)
    assert process(fleet, "pr/enc-2") == before
    run(fleet, "protect", "job/pr/enc-2", "--clear")
    process(fleet, "pr/new")
    until(lambda: run(fleet, "get", "jobs", "-o", "name"), lambda names: names == "job/pr/primary/new\n")
