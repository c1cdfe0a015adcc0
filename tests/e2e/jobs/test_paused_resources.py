"""Pausing with real processes: a paused resource is not reconciled, and a paused server applies no effects."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator

import pytest

from tests.support.fleet import SLEEPER, Fleet, a_fleet


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with a_fleet() as fleet:
        fleet.server()
        fleet.agent("mybox", "--capacity", "4")
        assert fleet.rmctl("wait", "node/mybox").code == 0
        yield fleet


@pytest.fixture
def held(fleet: Fleet) -> Iterator[Fleet]:
    yield fleet
    fleet.rmctl("resume", "server")


def run(fleet: Fleet, name: str) -> str:
    """Starts a single-job bundle, and returns the job's name."""
    result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=SLEEPER.replace("NAME", name))
    assert result.code == 0, result.err
    return f"job/{name}/primary/main"


def path(fleet: Fleet, resource: str, expression: str) -> str:
    return fleet.rmctl("get", resource, "-o", f"jsonpath={expression}").out.strip()


def ready(fleet: Fleet, resource: str) -> str:
    return path(fleet, resource, "{.status.conditions[0].reason}")


def test_a_paused_bundle_and_its_jobs_are_not_reconciled_until_resumed(fleet: Fleet) -> None:
    job = run(fleet, "held")
    paused = fleet.rmctl("pause", "bundle/held", "--reason", "a look at it")
    assert (paused.out, paused.err) == ("bundle/held paused\n", "Next: rmctl resume bundle/held\n")
    assert fleet.rmctl("wait", job, "--for=condition=Ready=False").code == 0
    assert ready(fleet, "bundle/held") == ready(fleet, job) == "Paused"
    expected = "is paused along with bundle/held: a look at it. Run `rmctl resume bundle/held` to resume it"
    assert fleet.rmctl("why", job).out.splitlines()[0] == f"{job} {expected}"
    os.kill(int(path(fleet, job, "{.status.pid}")), signal.SIGKILL)
    assert fleet.rmctl("reconcile", job).code == 0
    assert fleet.rmctl("wait", job, "--for=jsonpath={.status.attempt}=2", "--timeout", "2s").code == 7
    assert "start/1/2" not in fleet.rmctl("get", "effects", job).out
    assert fleet.rmctl("resume", "bundle/held").code == 0
    assert fleet.rmctl("wait", job, "--for=jsonpath={.status.attempt}=2").code == 0
    assert fleet.rmctl("wait", "bundle/held").code == 0
    assert fleet.rmctl("delete", "bundle/held").code == 0


def test_a_paused_bundle_can_be_deleted(fleet: Fleet) -> None:
    run(fleet, "going")
    assert fleet.rmctl("pause", "bd", "going").code == 0
    assert fleet.rmctl("delete", "bundle/going").out == "bundle/going deleted\n"


def test_a_bundle_reports_a_paused_job_as_paused_rather_than_unavailable(fleet: Fleet) -> None:
    job = run(fleet, "single")
    assert fleet.rmctl("pause", "single/primary/main").out == f"{job} paused\n"
    assert fleet.rmctl("wait", "bundle/single", "--for=condition=Available=Unknown").code == 0
    assert ready(fleet, "bundle/single") == "Paused"
    assert fleet.rmctl("resume", job).code == 0
    assert fleet.rmctl("wait", "bundle/single").code == 0
    assert fleet.rmctl("delete", "bundle/single").code == 0


def test_pausing_a_pool_pauses_its_nodes_and_bundles(fleet: Fleet) -> None:
    assert fleet.rmctl("pause", "pool/default").code == 0
    assert fleet.rmctl("wait", "node/mybox", "--for=condition=Ready=False").code == 0
    assert fleet.rmctl("apply", "-f", "-", stdin=SLEEPER.replace("NAME", "later")).code == 0
    assert fleet.rmctl("wait", "bundle/later", "--for=condition=Ready=False").code == 0
    assert fleet.rmctl("get", "jobs").err == "no jobs in project default\n"
    assert fleet.rmctl("resume", "pool", "default").code == 0
    assert fleet.rmctl("wait", "node/mybox", "bundle/later").code == 0
    assert fleet.rmctl("delete", "bundle/later").code == 0


def test_a_paused_server_reconciles_but_applies_no_effects(held: Fleet) -> None:
    assert held.rmctl("pause", "server", "--reason", "a storm").out == "server paused: no new effects will start\n"
    assert held.rmctl("apply", "-f", "-", stdin=SLEEPER.replace("NAME", "calm")).code == 0
    held.await_creation("job/calm/primary/main")
    assert held.rmctl("wait", "job/calm/primary/main", "--for=jsonpath={.status.node}=mybox").code == 0
    warnings = held.rmctl("get", "resources").err.splitlines()
    assert [line.partition("`rmctl")[0] for line in warnings] == [
        "rmctl: warning: the server is paused: nothing will start or stop until you run "
    ]
    (effect,) = json.loads(held.rmctl("effects", "-o", "json").out)["items"][:1]
    assert (effect["kind"], effect["state"], effect["attempts"]) == ("StartJob", "pending", 0)
    doctor = json.loads(held.rmctl("doctor", "-o", "json").out)
    assert doctor["facts"]["held"]["reason"] == "a storm"
    assert held.rmctl("resume", "server").out == "server resumed: effects will start again\n"
    assert held.rmctl("wait", "bundle/calm").code == 0
    assert held.rmctl("delete", "bundle/calm").code == 0
