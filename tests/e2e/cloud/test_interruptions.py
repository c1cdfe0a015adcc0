"""Interruption notices and reclaimed instances, with real servers, agents, processes and a metadata service."""

from __future__ import annotations

import json
import os
import signal
from typing import Any

import pytest

from rmctl.agent.notices import TOKEN
from tests.fixtures.processes import fleet_with_server, metadata_server  # noqa: F401
from tests.support.fleet import Fleet, a_fleet
from tests.support.metadata_service import MetadataServer
from tests.support.waiting import until

JOB = """\
    - jobName: {name}
      command: [sleep, "1000"]
      requirements: {{requiredCapacity: {size}, onRuntimeFailure: avoidSpare}}
"""
FAR_FUTURE = "2100-01-01T00:00:00Z"


def apply_bundle(fleet: Fleet, **sizes: float) -> None:
    text = "apiVersion: rmctl/v1\nkind: bundle\nmetadata: {name: ch}\nspec:\n  pool: default\n  jobs:\n"
    text += "".join(JOB.format(name=name, size=size) for name, size in sizes.items())
    ok(fleet, "apply", "-f", "-", "--wait", stdin=text)


def ok(fleet: Fleet, *args: str, stdin: str = "") -> str:
    result = fleet.rmctl(*args, stdin=stdin)
    assert result.code == 0, result.out + result.err
    return result.out


def read(fleet: Fleet, resource: str) -> Any:
    return json.loads(ok(fleet, "get", resource, "-o", "json"))


def status(fleet: Fleet, resource: str) -> Any:
    return read(fleet, resource)["status"]


def wait_for_value(fleet: Fleet, resource: str, path: str, value: object) -> None:
    ok(fleet, "wait", resource, f"--for=jsonpath={{{path}}}={value}", "--timeout", "5m")


def reasons(fleet: Fleet, resource: str) -> dict[str, str]:
    return {condition["type"]: condition["reason"] for condition in status(fleet, resource)["conditions"]}


def restarts(fleet: Fleet, job: str) -> tuple[int, int]:
    """Returns (restarts that count against the limit, reclaims)."""
    counts = status(fleet, f"job/ch/primary/{job}")["restarts"]
    return counts["lastHour"], counts["reclaimed"]


@pytest.mark.req("F282", "F288", "F289", "F290", "F292", "F297", "F298", "F299", "F410")
def test_jobs_move_off_a_node_before_it_is_reclaimed(fleet: Fleet, service: MetadataServer) -> None:
    service.faults[TOKEN] = "lost"
    fleet.agent("a", "--capacity", "9", "--metadata", service.url)
    apply_bundle(fleet, big=5, j1=1, j2=1, j3=1, j4=1)
    fleet.agent("b", "--capacity", "4")
    assert (fleet.directory / "agent.log").read_text().count("cannot read the metadata service") == 1
    service.interrupt(FAR_FUTURE)
    service.faults.clear()
    until(lambda: fleet.rmctl("get", "interruption/a").code == 0)
    wait_for_value(fleet, "interruption/a", ".status.movedJobs[3]", "ch/primary/j4")
    notice = read(fleet, "interruption/a")
    assert (notice["spec"]["source"], notice["spec"]["deadline"]) == ("agent", FAR_FUTURE)
    assert [job["name"] for job in notice["status"]["jobs"]] == ["ch.primary.big"]
    assert read(fleet, "node/a")["metadata"]["labels"]["interruption"] == "spot-interruption"
    node_reasons = reasons(fleet, "node/a")
    assert (node_reasons["Interrupted"], node_reasons["Schedulable"]) == ("SpotInterruption", "Draining")
    started = status(fleet, "drain/a")["started"]

    sooner = ok(fleet, "interrupt", "a", "--deadline", "31s", "--reason", "a second notice")
    assert sooner == "node/a interrupted\n"
    wait_for_value(fleet, "interruption/a", ".status.lostJobs[0]", "ch/primary/big")
    drain = status(fleet, "drain/a")
    assert (drain["started"], drain["force"]) == (started, True)
    fleet.agent("c", "--capacity", "5")
    wait_for_value(fleet, "job/ch/primary/big", ".status.node", "c")
    assert {job: restarts(fleet, job) for job in ("big", "j1")} == {"big": (0, 1), "j1": (0, 0)}


def test_scheduled_maintenance_drains_the_node(fleet: Fleet, service: MetadataServer) -> None:
    window = {"NotBefore": "21 Jan 2019 09:00:43 GMT", "NotAfter": "1 Jan 2100 00:00:00 GMT"}
    service.schedule({"Code": "system-reboot", **window})
    fleet.agent("a", "--capacity", "1", "--metadata", service.url)
    until(lambda: fleet.rmctl("get", "drain/a").code == 0)
    notice = read(fleet, "interruption/a")["spec"]
    assert (notice["reason"], notice["deadline"]) == ("scheduled maintenance", "2100-01-01T00:00:00Z")


@pytest.mark.req("F294")
def test_a_notice_lapses_if_the_node_is_not_reclaimed(fleet: Fleet) -> None:
    fleet.agent("a", "--capacity", "1")
    ok(fleet, "interrupt", "a", "--deadline", FAR_FUTURE)
    wait_for_value(fleet, "interruption/a", ".status.drain.phase", "done")
    ok(fleet, "patch", "interruption/a", "-p", '{"spec": {"deadline": "2020-01-01T00:00:00Z", "lapseAfterSeconds": 0}}')
    wait_for_value(fleet, "interruption/a", ".status.outcome", "lapsed")
    assert reasons(fleet, "interruption/a") == {"Ready": "Lapsed"}
    apply_bundle(fleet, j=1)
    node_reasons = reasons(fleet, "node/a")
    assert (node_reasons["Interrupted"], node_reasons["Schedulable"]) == ("Lapsed", "Open")
    assert "interruption" not in read(fleet, "node/a")["metadata"].get("labels", {})


@pytest.mark.req("F291", "F294")
def test_reclaims_do_not_count_against_the_restart_limit(fleet: Fleet) -> None:
    fleet.agent("a", "--capacity", "1")
    fleet.agent("b", "--capacity", "1")
    apply_bundle(fleet, j=1)
    for number in range(1, 9):
        node = status(fleet, "job/ch/primary/j")["node"]
        ok(fleet, "interrupt", node, "--deadline", "30s")
        wait_for_value(fleet, "job/ch/primary/j", ".status.node", {"a": "b", "b": "a"}[node])
        ok(fleet, "wait", "job/ch/primary/j")
        ok(fleet, "uncordon", node)
        assert restarts(fleet, "j") == (0, number)
    assert reasons(fleet, "bundle/ch")["Ready"] == "AllRunning"
    os.kill(status(fleet, "job/ch/primary/j")["pid"], signal.SIGKILL)
    wait_for_value(fleet, "job/ch/primary/j", ".status.restarts.lastHour", 1)
    job_status = status(fleet, "job/ch/primary/j")
    assert (job_status["consecutiveFailures"], restarts(fleet, "j")) == (1, (1, 8)), "the reclaims count as failures"


@pytest.mark.req("FA27")
def test_a_node_lost_before_its_drain_finishes_counts_as_a_reclaim(fleet: Fleet) -> None:
    ok(fleet, "patch", "pool/default", "-p", '{"spec": {"disconnect": {"silentSeconds": 1, "lostSeconds": 3}}}')
    agent = fleet.agent("a", "--capacity", "1")
    apply_bundle(fleet, j=1)
    ok(fleet, "interrupt", "a", "--deadline", "1h")
    agent.popen.kill()
    wait_for_value(fleet, "node/a", ".status.phase", "lost")
    fleet.agent("b", "--capacity", "1")
    wait_for_value(fleet, "job/ch/primary/j", ".status.node", "b")
    assert restarts(fleet, "j") == (0, 1)
    assert reasons(fleet, "pool/default")["Churn"] == "Reclaims"
    ready = next(
        condition for condition in status(fleet, "interruption/a")["conditions"] if condition["type"] == "Ready"
    )
    assert (ready["reason"], ready["message"]) == ("NodeGone", "a is gone: 1 job lost")


@pytest.mark.req("F410")
def test_a_notice_received_while_the_server_is_down_is_stored_after_restart(service: MetadataServer) -> None:
    with a_fleet() as fleet:
        server = fleet.server()
        fleet.agent("a", "--capacity", "1", "--metadata", service.url)
        server.popen.kill()
        server.popen.wait()
        service.interrupt(FAR_FUTURE)
        until(lambda: "received an interruption notice" in (fleet.directory / "agent.log").read_text())
        fleet.server()
        until(lambda: fleet.rmctl("get", "interruption/a").code == 0)
        assert read(fleet, "interruption/a")["spec"]["source"] == "agent"
