"""Tests the verdicts of the benchmark with a thousand nodes, and runs its scenario on a tiny fleet."""

from __future__ import annotations

import pytest

from benchmarks.served import run_in_subprocess
from benchmarks.thousand import report
from benchmarks.thousand.machines import Machine, StartLog
from benchmarks.thousand.scenario import run
from benchmarks.thousand.workload import App, wrong_apps, wrong_edges
from rmctl.api.proto import agent_pb2 as wire

pytestmark = pytest.mark.night
JOB = "shop.primary.main"


def start(machine: Machine, instance: str, release: int = 1) -> None:
    request = wire.Start(job=JOB, instance_id=instance, env={"RELEASE": str(release)}, ports=["20000/tcp"])
    machine.execute(wire.Command(effect_id=instance, start=request))


def test_a_tiny_fleet_comes_through_the_scenario() -> None:
    measured = run_in_subprocess(run, 20, 5, {"silentSeconds": 10, "lostSeconds": 15})

    assert measured.zone_jobs > 0
    assert [result for result in report(measured) if result.goal in ("0", "completes") and not result.ok] == []


@pytest.mark.parametrize(
    ("releases", "wrong"),
    [([2], []), ([], ["shop"]), ([1], ["shop"]), ([2, 2], ["shop"])],
    ids=["once", "missing", "outdated", "twice"],
)
def test_a_job_must_run_once_in_its_latest_release(releases: list[int], wrong: list[str]) -> None:
    machine = Machine(0, StartLog())
    for number, release in enumerate(releases):
        start(machine, str(number), release)

    assert wrong_apps([App("shop", 1, release=2)], [machine]) == wrong


def test_an_edge_node_must_forward_to_every_routed_job() -> None:
    machine = Machine(0, StartLog())
    start(machine, "first")

    assert wrong_edges([machine]) == ["node-0"]


def test_a_cause_excuses_only_one_restart() -> None:
    log = StartLog()
    machine = Machine(0, log)
    start(machine, "first")
    start(machine, "deployed", release=2)
    log.displaced.add("deployed")
    start(machine, "moved", release=2)
    assert log.without_cause == []

    start(machine, "again", release=2)
    assert log.without_cause == [JOB]
