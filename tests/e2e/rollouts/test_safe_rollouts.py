"""Rollouts with real processes: a bad version halts at its first job, and a fix or a promotion resumes it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.fleet import CliResult, Fleet, a_fleet

REQUIREMENTS = {"requiredCapacity": 0.1, "onRuntimeFailure": "avoidSpare"}
GOOD, FIXED = ["sleep", "1000"], ["sleep", "2000"]


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        config = fleet.directory / "server.toml"
        config.write_text("experimental.nodeServices = true\n")
        fleet.server("--config", str(config))
        for node in ("n1", "n2", "n3"):
            fleet.agent(node, "--capacity", "4")
        yield fleet


def apply(fleet: Fleet, kind: str, name: str, spec: dict[str, Any], *flags: str) -> CliResult:
    document = {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    return fleet.rmctl("apply", "-f", "-", *flags, stdin=json.dumps(document))


def bundle(update: dict[str, Any] | None = None, **entry: Any) -> dict[str, Any]:
    return {"update": update or {}, "jobs": [{"jobName": "web", "count": 3, "requirements": REQUIREMENTS, **entry}]}


def jobs(fleet: Fleet, owner: str) -> list[dict[str, Any]]:
    items = json.loads(fleet.rmctl("get", "jobs", "-l", f"rmctl/bundle={owner}", "-o", "json").out)["items"]
    return sorted(items, key=lambda job: job["spec"]["jobName"])


def pids(fleet: Fleet, owner: str) -> list[int | None]:
    return [job["status"].get("pid") for job in jobs(fleet, owner)]


def commands(fleet: Fleet, owner: str) -> list[list[str]]:
    return [job["spec"]["command"] for job in jobs(fleet, owner)]


def is_ready_in_history(fleet: Fleet, ref: str) -> list[bool]:
    """Returns whether each generation became ready, newest first."""
    return ["readyTime" in item for item in json.loads(fleet.rmctl("history", ref, "-o", "json").out)["items"]]


def test_a_fix_reaches_all_crashing_jobs_in_one_step(fleet: Fleet) -> None:
    assert apply(fleet, "bundle", "crashing", bundle(command=["false"])).code == 0
    assert fleet.rmctl("wait", "bundle/crashing", "--for=create").code == 0
    for name in ("web", "web-2", "web-3"):
        job = f"job/crashing/primary/{name}"
        fleet.await_creation(job)
        assert fleet.rmctl("wait", job, "--for=jsonpath={.status.lastExit.code}=1").code == 0
    gate = fleet.directory / "fixed"
    fix = bundle(command=FIXED, readiness={"exec": ["test", "-e", str(gate)], "periodSeconds": 1})
    assert apply(fleet, "bundle", "crashing", fix).code == 0
    assert fleet.rmctl("wait", "bundle/crashing", "--for=jsonpath={.status.observedGeneration}=2").code == 0
    assert commands(fleet, "crashing") == [FIXED] * 3
    gate.touch()
    assert fleet.rmctl("wait", "bundle/crashing").code == 0


def test_repeated_bad_node_service_updates_affect_only_one_node(fleet: Fleet) -> None:
    def change(command: list[str]) -> CliResult:
        job = {"command": command, "requirements": {"requiredCapacity": 0.1}}
        return apply(fleet, "node-service", "ship", {"job": job}, "--wait")

    assert change(GOOD).code == 0
    before = pids(fleet, "ship")
    for code in (1, 2, 3):
        failed = change(["sh", "-c", f"exit {code}"])
        assert failed.code == 8
        assert f"is stalled (RolloutFailed): n1: exit {code} after " in failed.err
        assert pids(fleet, "ship")[1:] == before[1:]
    assert change(FIXED).code == 0
    assert commands(fleet, "ship") == [FIXED] * 3


def test_a_bad_reload_reaches_one_job(fleet: Fleet) -> None:
    script = 'grep -q bad c && exit 1; trap "grep -q bad c && exit 1" HUP; while :; do sleep 1 & wait; done'
    good = bundle(command=["sh", "-c", script], files={"c": "one"}, reloadSignal="HUP")
    assert apply(fleet, "bundle", "reload", good, "--wait").code == 0
    before = pids(fleet, "reload")
    bad = bundle(command=["sh", "-c", script], files={"c": "bad"}, reloadSignal="HUP")
    failed = apply(fleet, "bundle", "reload", bad, "--wait")
    assert failed.code == 8
    assert "is stalled (RolloutFailed): reload/primary/web: exit 1 after " in failed.err
    assert "; 2 of 3 jobs unchanged" in failed.err
    assert pids(fleet, "reload")[1:] == before[1:]
    assert [job["status"].get("filesGeneration", 0) for job in jobs(fleet, "reload")[1:]] == [0, 0]
    assert is_ready_in_history(fleet, "bundle/reload") == [False, True]


def test_a_late_crash_halts_the_rollout_and_is_not_ready_in_the_history(fleet: Fleet) -> None:
    gate = fleet.directory / "crash"
    late = ["sh", "-c", f"until test -e {gate}; do sleep 0.2; done; exit 1"]
    assert apply(fleet, "bundle", "late", bundle(command=GOOD), "--wait").code == 0
    assert apply(fleet, "bundle", "late", bundle({"minReadySeconds": 600}, command=late)).code == 0
    assert fleet.rmctl("wait", "bundle/late", "--for=jsonpath={.status.rollout.updated}=1").code == 0
    gate.touch()
    assert fleet.rmctl("wait", "bundle/late").code == 8
    assert commands(fleet, "late") == [late, GOOD, GOOD]
    assert is_ready_in_history(fleet, "bundle/late") == [False, True]


def test_a_canary_waits_for_its_promotion(fleet: Fleet) -> None:
    update = {"canary": 1, "minReadySeconds": 1}
    assert apply(fleet, "bundle", "canary", bundle(update, command=GOOD), "--wait").code == 0
    assert fleet.rmctl("promote", "canary").out == "bundle/canary unchanged: nothing to promote\n"
    paused = apply(fleet, "bundle", "canary", bundle(update, command=FIXED), "--wait")
    assert paused.code == 0
    assert paused.err.endswith("bundle/canary is paused after its canary. Next: rmctl promote bundle/canary\n")
    assert commands(fleet, "canary") == [FIXED, GOOD, GOOD]
    assert fleet.rmctl("wait", "bundle/canary", "--timeout", "1s").code == 7
    promoted = fleet.rmctl("promote", "canary", "--wait")
    assert (promoted.code, promoted.out) == (0, "bundle/canary promoted\n")
    assert commands(fleet, "canary") == [FIXED] * 3
    assert is_ready_in_history(fleet, "bundle/canary") == [True, True]
    assert fleet.rmctl("undo", "bundle/canary", "--wait").code == 0
    assert commands(fleet, "canary") == [GOOD] * 3


def test_a_change_that_fits_nowhere_leaves_the_job_running_and_times_out(fleet: Fleet) -> None:
    assert apply(fleet, "bundle", "large", bundle(command=GOOD, count=1), "--wait").code == 0
    before = pids(fleet, "large")
    too_large = {**REQUIREMENTS, "requiredCapacity": 10}
    spec = bundle({"readyTimeoutSeconds": 2}, command=GOOD, count=1, requirements=too_large)
    failed = apply(fleet, "bundle", "large", spec, "--wait")
    assert failed.code == 8
    assert "is stalled (RolloutFailed): large/primary/web: not ready with the new spec within 2s" in failed.err
    (job,) = jobs(fleet, "large")
    assert ([job["status"]["pid"]], job["status"]["deferred"]["reason"]) == (before, "NoFit")


def test_waiting_for_a_template_waits_for_its_bundles(fleet: Fleet) -> None:
    assert apply(fleet, "template", "shared", {"command": GOOD}, "--wait").code == 0
    assert apply(fleet, "bundle", "user", bundle({"canary": 1}, template="shared", count=2), "--wait").code == 0
    failed = apply(fleet, "template", "shared", {"command": ["false"]}, "--wait")
    assert failed.code == 8
    assert "the rollout of bundle/user has halted: user/primary/web: exit 1" in failed.err
    paused = apply(fleet, "template", "shared", {"command": FIXED}, "--wait")
    assert (paused.code, commands(fleet, "user")) == (0, [FIXED, GOOD])
    assert "Next: rmctl promote bundle/user\n" in paused.err
    assert fleet.rmctl("promote", "bundle/user").code == 0
    assert fleet.rmctl("wait", "template/shared").code == 0
    assert commands(fleet, "user") == [FIXED, FIXED]
    assert is_ready_in_history(fleet, "template/shared") == [True, False, True]
