"""An agent that is frozen until its node is silent: no change that was waiting gets through."""

from __future__ import annotations

import json
import sys

import pytest

from tests.support.fleet import a_fleet
from tests.support.handover_counter import COUNTER, frozen
from tests.support.waiting import until

pytestmark = pytest.mark.night
SLEEP = {"command": ["sleep", "1000"]}


def manifest(name, entry):
    job = {"jobName": "j", "requirements": {"requiredCapacity": 0.1}, **entry}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": {"jobs": [job]}})


def test_every_job_survives_a_frozen_agent(tmp_path):
    counter = {"command": [sys.executable, "-c", COUNTER, str(tmp_path / "count")]}
    handover = {**counter, "migrationStrategy": "handover", "onDisconnect": "hold"}
    overlap = {**SLEEP, "migrationStrategy": "overlap", "readiness": {"exec": ["true"]}}
    cases = {
        "updated": (SLEEP, {"env": {"V": "2"}}, "Protected"),
        "moved": (SLEEP, {}, "Protected"),
        "handover": (handover, {"env": {"V": "2"}}, "Protected"),
        "program": (SLEEP, {"command": ["no-such-program"]}, "NoProgram"),
        "large": (SLEEP, {"requirements": {"requiredCapacity": 64}}, "NoFit"),
        "overlap": (overlap, {"command": ["false"], "readiness": {"exec": ["false"]}}, "ReplacementFailed"),
        "idle": (SLEEP, {}, None),
    }
    with a_fleet() as fleet:

        def run(*arguments, stdin=""):
            result = fleet.rmctl(*arguments, stdin=stdin)
            assert result.code == 0, result.err
            return result.out

        def statuses():
            return {
                job["spec"]["bundle"]: job["status"] for job in json.loads(run("get", "jobs", "-o", "json"))["items"]
            }

        def waits():
            return {name: status.get("deferred", {}).get("reason") for name, status in statuses().items()}

        def processes():
            return {name: (status["phase"], status["instanceId"], status["pid"]) for name, status in statuses().items()}

        fleet.server()
        agent = fleet.agent("a", "--capacity", "4")
        run("patch", "pool/default", "-p", json.dumps({"spec": {"disconnect": {"lostSeconds": 600}}}))
        for name, (entry, _, _) in cases.items():
            run("apply", "-f", "-", "--wait", stdin=manifest(name, entry))
        fleet.agent("b", "--capacity", "4")
        before, expected = processes(), {name: reason for name, (_, _, reason) in cases.items()}
        for name, (entry, change, reason) in cases.items():
            if reason in ("Protected", None):
                run("protect", f"bundle/{name}", "--for", "1h")
            run("apply", "-f", "-", stdin=manifest(name, entry | change))
        run("migrate", "moved/j", "--no-wait")
        until(waits, expected.__eq__)

        with frozen(agent.popen.pid):
            until(waits, lambda now: now["large"] == "NodeSilent")
        until(waits, expected.__eq__)
        assert processes() == before
