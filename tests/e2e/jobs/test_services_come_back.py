"""On real agents: services restart and keep apart, and finite work completes."""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import a_fleet
from tests.support.http_serving import a_document
from tests.support.waiting import until

pytestmark = pytest.mark.night
POLITE = ["sh", "-c", "trap 'exit 0' TERM; while :; do sleep 1 & wait; done"]
PROBE = {"readiness": {"exec": ["true"]}}


@pytest.fixture
def fleet():
    with a_fleet() as instance:
        instance.server()
        instance.agent("a", "--capacity", "4")
        yield instance


def run(fleet, *arguments, stdin=""):
    result = fleet.rmctl(*arguments, stdin=stdin)
    assert result.code == 0, result.err
    return result.out


def entry(name, **fields):
    return a_job_entry(name, requirements={"requiredCapacity": 0.1}, **{"command": POLITE, **fields})


def apply(fleet, name, *entries, **spec):
    document = a_document("bundle", name, a_bundle(*entries, pool="default", **spec))
    run(fleet, "apply", "-f", "-", stdin=json.dumps(document))


def jobs(fleet):
    items = json.loads(run(fleet, "get", "jobs", "-o", "json"))["items"]
    return {item["metadata"]["name"].replace(".primary", ""): item["status"] for item in items}


def await_phases(fleet, expected):
    def phases(statuses):
        return {name: statuses.get(name, {}).get("phase") for name in expected}

    return until(lambda: jobs(fleet), lambda statuses: phases(statuses) == expected)


def test_a_service_restarts_after_exit_0_and_after_a_siblings_time_limit(fleet):
    ending = [entry("bare"), entry("stated", restartOn="failure", **PROBE), entry("step", **PROBE)]
    apply(fleet, "b", *ending, entry("follower", after={"step": "completed"}))
    apply(
        fleet,
        "tv",
        entry("enc", **PROBE),
        entry("thumbs", timeLimitSeconds=2),
        entry("next", after={"thumbs": "completed"}),
    )
    names = ("b.bare", "b.stated", "b.step")
    before = await_phases(
        fleet, dict.fromkeys((*names, "tv.enc"), "running") | dict.fromkeys(("tv.thumbs", "tv.next"), "dropped")
    )
    for name in (*names, "tv.enc"):
        os.kill(before[name]["pid"], signal.SIGTERM)
    until(lambda: jobs(fleet)["tv.enc"], lambda status: status.get("lastExit", {}).get("code") == 0)
    after = await_phases(fleet, dict.fromkeys(names, "completed") | {"tv.enc": "running", "b.follower": "running"})
    assert after["tv.enc"]["pid"] != before["tv.enc"]["pid"]
    assert "bundle/tv" in run(fleet, "get", "resources", "--problems", "-o", "name")


def test_replicas_get_different_nodes_unless_there_is_one_or_they_may_share(fleet):
    apply(fleet, "alone", entry("j"), resiliencePolicy={})
    await_phases(fleet, {"alone.j": "running", "alone.backup.j": "running"})
    fleet.agent("b", "--capacity", "4")
    apply(fleet, "apart", entry("j"), resiliencePolicy={})
    apply(fleet, "packed", entry("j"), resiliencePolicy={"sameNode": "allow"})
    bundles = ("alone", "apart", "packed")
    statuses = await_phases(fleet, {f"{name}{job}": "running" for name in bundles for job in (".j", ".backup.j")})
    assert [len({statuses[f"{name}{job}"]["node"] for job in (".j", ".backup.j")}) for name in bundles] == [1, 2, 1]


def test_a_drain_lets_an_awaited_step_finish(fleet):
    apply(fleet, "b", entry("step"), entry("web", after={"step": "completed"}))
    pid = await_phases(fleet, {"b.step": "running"})["b.step"]["pid"]
    fleet.agent("b", "--capacity", "4")
    refused = fleet.rmctl("migrate", "b/step", "--reason", "test")
    assert "has not completed yet, and a move would interrupt it" in " ".join(refused.err.split())
    run(fleet, "drain", "a", "--no-wait")
    until(lambda: run(fleet, "get", "drain/a", "-o", "json"), lambda text: "RunningToCompletion" in text)
    os.kill(pid, signal.SIGTERM)
    statuses = await_phases(fleet, {"b.step": "completed", "b.web": "running"})
    assert (statuses["b.step"]["lastExit"]["node"], statuses["b.web"]["node"]) == ("a", "b")
